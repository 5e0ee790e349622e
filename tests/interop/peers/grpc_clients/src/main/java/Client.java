import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.StatusRuntimeException;
import java.util.concurrent.TimeUnit;
import shop.Order;
import shop.OrdersGrpc;

public class Client {
    public static void main(String[] arguments) throws InterruptedException {
        var channel = Grpc.newChannelBuilder("127.0.0.1:9000", InsecureChannelCredentials.create()).build();
        var orders = OrdersGrpc.newBlockingStub(channel).withDeadlineAfter(30, TimeUnit.SECONDS);
        var receipt = orders.place(Order.newBuilder().setItem("tea").setCount(2).build());
        orders.follow(receipt).forEachRemaining(progress -> System.out.println(progress.getStep()));
        try {
            orders.place(Order.newBuilder().setItem("coffee").setCount(1).build());
        } catch (StatusRuntimeException error) {
            System.out.println(error.getStatus().getCode() + " " + error.getStatus().getDescription());
        }
        channel.shutdown().awaitTermination(5, TimeUnit.SECONDS);
    }
}

import io.camunda.zeebe.client.ZeebeClient;
import io.camunda.zeebe.client.api.response.ActivatedJob;
import io.grpc.Status;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/** A session of Zeebe's Java client. The environment has the edge's address and credentials. */
public class Session {
  static final int JOB_SECONDS_MAX = 15;

  /** Runs one step, and prints its result or gRPC status. */
  static void step(String name, Callable<Object> call) {
    Object result;
    try {
      result = call.call();
    } catch (Exception error) {
      Status.Code code = Status.fromThrowable(error).getCode();
      result = code == Status.Code.UNKNOWN ? error : code;
    }
    System.out.println(name + ": " + result);
  }

  static String topology(ZeebeClient client) {
    return client.newTopologyRequest().send().join().getGatewayVersion();
  }

  static String deploy(ZeebeClient client, String file) {
    var deployed = client.newDeployResourceCommand().addResourceFile(file).send().join();
    return deployed.getProcesses().get(0).getBpmnProcessId();
  }

  static String create(ZeebeClient client, String process) {
    var command = client.newCreateInstanceCommand().bpmnProcessId(process).latestVersion();
    return command.variables(Map.of("amount", 7)).send().join().getBpmnProcessId();
  }

  static String publish(ZeebeClient client) {
    var command = client.newPublishMessageCommand().messageName("paid").correlationKey("7");
    command.messageId("java").send().join();
    return "published";
  }

  static void complete(ZeebeClient client, ActivatedJob job, CompletableFuture<String> done) {
    var variables = Map.of("paid", job.getVariablesAsMap().get("amount"));
    client.newCompleteCommand(job).variables(variables).send().join();
    done.complete("completed");
  }

  public static void main(String[] arguments) {
    var polled = new CompletableFuture<String>();
    var streamed = new CompletableFuture<String>();
    try (ZeebeClient client = ZeebeClient.newClient()) {
      client.newWorker().jobType("pay").handler((__, job) -> complete(client, job, polled)).open();
      client
          .newStreamJobsCommand()
          .jobType("pack")
          .consumer(job -> CompletableFuture.runAsync(() -> complete(client, job, streamed)))
          .send();
      step("topology", () -> topology(client));
      step("deploy", () -> deploy(client, arguments[0]));
      step("create", () -> create(client, "order"));
      step("unknown process", () -> create(client, "unknown"));
      step("publish", () -> publish(client));
      step("publish again", () -> publish(client));
      step("polling worker", () -> polled.get(JOB_SECONDS_MAX, TimeUnit.SECONDS));
      step("job stream", () -> streamed.get(JOB_SECONDS_MAX, TimeUnit.SECONDS));
    }
  }
}

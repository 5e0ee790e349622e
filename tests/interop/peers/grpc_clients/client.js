// The guide's client in JavaScript. Like Zeebe's own client, it compresses every message.
import grpc from "@grpc/grpc-js";
import loader from "@grpc/proto-loader";

const { shop } = grpc.loadPackageDefinition(loader.loadSync("shop.proto"));
const options = { "grpc.default_compression_algorithm": grpc.compressionAlgorithms.gzip };
const orders = new shop.Orders("127.0.0.1:9000", grpc.credentials.createInsecure(), options);

orders.Place({ item: "tea", count: 2 }, (error, receipt) => {
  if (error) throw error;
  const steps = orders.Follow(receipt);
  steps.on("data", (progress) => console.log(progress.step));
  steps.on("end", () =>
    orders.Place({ item: "coffee", count: 1 }, (refusal) => {
      console.log(grpc.status[refusal.code], refusal.details);
      orders.close();
    }),
  );
});

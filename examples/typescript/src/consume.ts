// Prints its share of a topic as a member of a group, or without a group the jobs of a work queue.
// Usage: node dist/consume.js ADDRESS TOPIC [GROUP]
import { setTimeout as sleep } from "node:timers/promises";
import { type ServiceError, status } from "@grpc/grpc-js";
import { connect } from "./connect.js";
import type { ConsumeResponse__Output as Response } from "./gen/quorumlog/messaging/v1/ConsumeResponse.js";
import type { Message__Output as Message } from "./gen/quorumlog/messaging/v1/Message.js";

// A gRPC load balancer resets the streams of a node that has died, which gives one of the last two codes.
const REOPEN = [status.UNAVAILABLE, status.CANCELLED, status.INTERNAL];

// A message may come again after a failure, so handling it must be safe to repeat.
async function handle(message: Message) {
  await new Promise((written) => process.stdout.write(`${message.key} ${message.value}\n`, written));
}

const [address, topic, group] = process.argv.slice(2);
if (!topic) throw new Error("usage: node dist/consume.js ADDRESS TOPIC [GROUP]");
const client = connect(address);
let stop = false;
for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => (stop = true));

while (!stop) {
  const stream = client.consume();
  stream.on("error", () => stream.destroy());
  stream.write({ topic, group, lists: true, useLease: true });
  const renewing = setInterval(() => stream.write({ stop }), 1000); // any request renews the lease
  try {
    for await (const { deliveries } of stream as AsyncIterable<Response>) {
      const settled = { ack: [] as string[], retry: [] as string[] };
      for (const { ackId, message } of deliveries) {
        if (stream.destroyed) break; // other members get these messages now
        try {
          await handle(message!);
          settled.ack.push(ackId);
        } catch (error) {
          console.error(error);
          settled.retry.push(ackId);
        }
      }
      stream.write(settled);
    }
  } catch (error) {
    if (!REOPEN.includes((error as ServiceError).code)) throw error;
    console.error(`the stream has ended: ${error}`);
  }
  clearInterval(renewing);
  await sleep(1000);
}

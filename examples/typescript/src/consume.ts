// Prints its share of a topic as a member of a group, or without a group the jobs of a work queue.
// Usage: node dist/consume.js ADDRESS TOPIC [GROUP]
import { setTimeout as sleep } from "node:timers/promises";
import { type ServiceError, status } from "@grpc/grpc-js";
import { connect } from "./connect.js";
import type { ConsumeResponse__Output as Delivery } from "./gen/quorumlog/messaging/v1/ConsumeResponse.js";
import type { Message__Output as Message } from "./gen/quorumlog/messaging/v1/Message.js";

// A gRPC load balancer resets the streams of a node that has died, which gives one of the last two codes.
const REOPEN = [status.UNAVAILABLE, status.CANCELLED, status.INTERNAL];

// A message may come again after a failure, so handling it must be safe to repeat.
async function handle(message: Message) {
  console.log(`${message.key} ${message.value}`);
}

const [address, topic, group] = process.argv.slice(2);
if (!topic) throw new Error("usage: node dist/consume.js ADDRESS TOPIC [GROUP]");
const client = connect(address);

while (true) {
  const stream = client.consume();
  stream.write({ topic, group });
  try {
    for await (const { ackId, message } of stream as AsyncIterable<Delivery>) {
      if (!message) continue; // a heartbeat
      try {
        await handle(message);
        stream.write({ ack: [ackId] });
      } catch (error) {
        console.error(error);
        stream.write({ retry: [ackId] });
      }
    }
  } catch (error) {
    if (!REOPEN.includes((error as ServiceError).code)) throw error;
    console.error(`reopening the stream: ${error}`);
  }
  await sleep(1000);
}

// Publishes each line "KEY VALUE" of the standard input. Usage: node dist/publish.js ADDRESS TOPIC
import { randomUUID } from "node:crypto";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { connect } from "./connect.js";

const [address, topic] = process.argv.slice(2);
if (!topic) throw new Error("usage: node dist/publish.js ADDRESS TOPIC");
const client = connect(address);
const publish = promisify(client.publish.bind(client));

for await (const line of createInterface({ input: process.stdin })) {
  const [key, ...words] = line.split(" ");
  await publish({
    topic,
    messages: [{ key: Buffer.from(key), value: Buffer.from(words.join(" ")) }],
    requestId: randomUUID(), // gRPC's retries repeat it, so the message is stored once
  });
}
client.close();

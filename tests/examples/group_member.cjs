// A group member written from the guide's steps alone, with 64-bit fields as plain numbers. It reads no records.
// Prints each change of its member id or partitions. Usage: node group_member.cjs PROTO ADDRESS TOPIC
const grpc = require("@grpc/grpc-js");
const { loadSync } = require("@grpc/proto-loader");

const [file, address, topic] = process.argv.slice(2);
const { Groups } = grpc.loadPackageDefinition(loadSync(file, { longs: Number, enums: String })).quorumlog.v1;
const coordinator = new Groups(address, grpc.credentials.createInsecure());
const instanceId = Math.ceil(Math.random() * Number.MAX_SAFE_INTEGER);
const join = { group: "js", topics: [topic], sessionTimeoutMs: 2000, instanceId, attempt: 0 };

function update(change) {
  Object.assign(join, change);
  console.log(JSON.stringify({ member: join.memberId, owned: join.owned?.length ?? 0 }));
}

async function session() {
  const stream = coordinator.groupSession();
  join.attempt++;
  stream.write({ join });
  for await (const { ping, joined, assignment, error } of stream) {
    if (ping) {
      stream.write({ pong: ping });
      console.log(JSON.stringify({ pinged: join.memberId }));
    }
    if (joined) update({ memberId: joined.memberId, memberEpoch: joined.memberEpoch });
    if (assignment) {
      const { memberEpoch, assigned = [], revoked } = assignment;
      update({ memberEpoch, owned: assigned.map((one) => one.partition) });
      if (revoked) stream.write({ release: { memberEpoch, partitions: revoked } });
    }
    if (["UNKNOWN_MEMBER", "STALE_MEMBER_EPOCH"].includes(error?.code)) update({ memberId: "", memberEpoch: 0, owned: [] });
    else if (error && !error.retriable) process.exit(1);
  }
}

(async () => {
  while (true) {
    await session().catch(console.error);
    await new Promise((resume) => setTimeout(resume, 100));
  }
})();

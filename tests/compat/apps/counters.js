// Usage: node counters.js ioredis|node-redis PORT COUNTERS
// Increments all counters in rounds, with a cluster client that has default settings, until standard input ends.
// Prints "counting" after the first round, and the number of rounds at the end. Any error ends the program.
const [library, port, count] = process.argv.slice(2);
const url = `redis://127.0.0.1:${port}`;
const names = Array.from({ length: count }, (_, number) => `counter${number}`);

async function connect() {
  if (library === "ioredis") return new (require("ioredis").Cluster)([url]);
  return require("redis").createCluster({ rootNodes: [{ url }] }).connect();
}

async function main() {
  const client = await connect();
  client.on("error", (error) => {
    throw error;
  });
  let mustStop = false;
  process.stdin.on("end", () => (mustStop = true)).resume();
  let rounds = 0;
  while (!mustStop) {
    await Promise.all(names.map((name) => client.incr(name)));
    if (++rounds === 1) console.log("counting");
  }
  process.stdout.write(`${rounds}\n`, () => process.exit());
}

main();

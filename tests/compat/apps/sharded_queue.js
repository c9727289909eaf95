// Usage: node sharded_queue.js PORT
// Adds and processes BullMQ jobs until standard input ends. Prints the number of each processed job, then "added COUNT".
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const { Cluster } = require("ioredis");

async function main() {
  const connect = () => new Cluster([{ host: "127.0.0.1", port: Number(process.argv[2]) }]);
  const options = () => ({ connection: connect(), prefix: "{queue}" });
  const queue = new Queue("jobs", options());
  const work = async (job) => console.log(job.data.number);
  const workers = [1, 2].map(() => new Worker("jobs", work, { ...options(), concurrency: 4 }));
  for (const part of [queue, ...workers]) {
    part.on("error", (error) => {
      console.error(error);
      process.exit(1);
    });
  }
  let hasEnded = false;
  process.stdin.on("end", () => (hasEnded = true)).resume();
  const kinds = [{}, { delay: 10 }, { priority: 3 }];
  let count = 0;
  for (; !hasEnded; count++) {
    await queue.add("job", { number: count }, kinds[count % kinds.length]);
    await sleep(5);
  }
  while ((await queue.getCompletedCount()) < count) await sleep(50);
  process.stdout.write(`added ${count}\n`, () => process.exit());
}

main();

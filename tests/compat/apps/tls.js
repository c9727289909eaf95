// Writes and reads with ioredis over TLS. Arguments: the directory of the certificates, a node's two ports.
const fs = require("fs");
const Redis = require("ioredis");

const [directory, port, standalonePort] = process.argv.slice(2);
const read = (name) => fs.readFileSync(`${directory}/${name}`);
const tls = { ca: read("ca.crt"), cert: read("app.crt"), key: read("app.key") };

async function main() {
  const cluster = new Redis.Cluster([{ host: "127.0.0.1", port: Number(port) }], { redisOptions: { tls } });
  const standalone = new Redis({ host: "127.0.0.1", port: Number(standalonePort), tls });
  console.log(await cluster.set("greeting", "hello"), await standalone.get("greeting"));
  await Promise.all([cluster.quit(), standalone.quit()]);
}

main();

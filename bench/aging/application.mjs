// Runs one call per line of input, as ["method", ...arguments]. Arguments: a project with BullMQ, port.
import { randomBytes } from "node:crypto";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";

const [project, port] = process.argv.slice(2);
const { Queue, Worker } = createRequire(`${project}/`)("bullmq");
const connection = { host: "127.0.0.1", port: Number(port) };

// A job takes about 1.8 kB, and compresses to a ninth of that.
const createJob = () => ({
  name: "mail",
  data: { token: randomBytes(170).toString("hex"), text: "Thank you for your order. ".repeat(44) },
});
const add = (queue, count) => queue.addBulk(Array.from({ length: count }, createJob));

async function work(queue, count, kept, produce) {
  const worker = new Worker(queue.name, async () => {}, { connection, skipStalledCheck: true, removeOnComplete: { count: kept } });
  const finished = new Promise((resolve) => worker.on("completed", () => --count || resolve()));
  await produce();
  await finished;
  await worker.close();
}

const methods = {
  add,
  obliterate: (queue) => queue.obliterate({ force: true }),
  finish: (queue, count) => work(queue, count, 0, () => queue.resume()),
  process: (queue, count, kept) => work(queue, count, kept, () => add(queue, count)),
  trickle: (queue, count, kept, rate) =>
    work(queue, count, kept, async () => {
      for (let number = 0; number < count; number++) {
        await Promise.all([add(queue, 1), new Promise((resolve) => setTimeout(resolve, 1000 / rate))]);
      }
    }),
};

for await (const line of createInterface({ input: process.stdin })) {
  const [method, name, ...args] = JSON.parse(line);
  const queue = new Queue(name, { connection, streams: { events: { maxLen: 500 } } });
  await methods[method](queue, ...args);
  await queue.close();
  console.log("done");
}
process.exit();

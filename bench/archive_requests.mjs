// Adds and processes jobs at a fixed rate. Arguments: a project with BullMQ, port, jobs a second.
import { createRequire } from "node:module";

const [project, port, rate] = process.argv.slice(2);
const { Queue, Worker } = createRequire(`${project}/`)("bullmq");
const connection = { host: "127.0.0.1", port: Number(port) };
const queue = new Queue("mails", { connection });

new Worker("mails", async () => {}, { connection, removeOnComplete: { count: 100 } });
setInterval(() => queue.add("mail", { to: Math.random() }), 1000 / Number(rate));
process.stdin.on("end", () => process.exit()).resume();

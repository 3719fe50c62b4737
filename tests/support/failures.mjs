// Jobs that fail or are added twice, for test_failed_jobs.py: `node failures.mjs LIBRARY PORT`.
// Each line of input is a list of jobs for the queue `mails`, and is answered when they have ended.
// A job throws its `error`, or returns its `result`. With `every`, it is added again at that interval in ms.
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';

const [library, port] = process.argv.slice(2);
const installed = createRequire(new URL('../bullmq/package.json', import.meta.url))(library);
const connection = { host: '127.0.0.1', port: Number(port) };
const processor = async ({ data }) => {
  if (data.error !== undefined) throw new Error(data.error);
  return data.result;
};

const isBull = library === 'bull';
const queue = isBull ? new installed('mails', { redis: connection }) : new installed.Queue('mails', { connection });
const worker = isBull ? queue : new installed.Worker('mails', processor, { connection });
if (isBull) queue.process('*', processor);

let onEnd;
for (const event of ['completed', 'failed']) worker.on(event, () => onEnd());

for await (const line of createInterface({ input: process.stdin })) {
  const jobs = JSON.parse(line);
  let unfinished = jobs.length;
  const ended = new Promise((resolve) => (onEnd = () => --unfinished || resolve()));
  await queue.addBulk(jobs.map(({ name, data, opts }) => ({ name, data, opts })));
  await ended;
  for (const { name, data, opts, every } of jobs) if (every) setInterval(() => queue.add(name, data, opts), every);
  console.log('ended');
}

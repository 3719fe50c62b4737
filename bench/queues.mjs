// BullMQ's side of bench/queues.py. Arguments: the port, then `clean`, `read-and-clean`, or `remove` and ids.
import { createRequire } from 'node:module';

const { Queue } = createRequire(new URL('../tests/bullmq/', import.meta.url))('bullmq');
const [port, task, ...ids] = process.argv.slice(2);
const queue = new Queue('bench', { connection: { host: '127.0.0.1', port: Number(port) } });
if (task === 'read-and-clean') {
  for (let at = 0; (await queue.getJobs(['completed'], at, at + 999, true)).length > 0; at += 1000);
}
if (task !== 'remove') {
  while ((await queue.clean(0, 1000, 'completed')).length > 0);
} else {
  for (const id of ids) await queue.remove(id);
}
await queue.close();

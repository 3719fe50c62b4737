// BullMQ's side of bench/queues.py. Arguments: the port, then `clean`, or `remove` and ids.
import { createRequire } from 'node:module';

const { Queue } = createRequire(new URL('../tests/bullmq/', import.meta.url))('bullmq');
const [port, task, ...ids] = process.argv.slice(2);
const queue = new Queue('bench', { connection: { host: '127.0.0.1', port: Number(port) } });
if (task === 'clean') {
  while ((await queue.clean(0, 1000, 'completed')).length > 0);
} else {
  for (const id of ids) await queue.remove(id);
}
await queue.close();

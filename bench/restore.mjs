// Adds jobs for bench/restore.py. Arguments: the port, and the number of queues, of jobs in each,
// and of padding bytes in each job.
import { createRequire } from 'node:module';

const require = createRequire(new URL('../tests/bullmq/', import.meta.url));
const { Queue } = require('bullmq');
const [port, queues, jobs, bytes] = process.argv.slice(2).map(Number);
const connection = new (require('ioredis'))({ host: '127.0.0.1', port });
const batch = bytes ? 1 : 1000;
const padding = bytes ? require('node:crypto').randomBytes(bytes / 2).toString('hex') : undefined;

for (let number = 0; number < queues; number++) {
  const queue = new Queue(`emails${number}`, { connection });
  for (let start = 0; start < jobs; start += batch) {
    const job = (_, index) => ({ name: 'welcome', data: { to: `user${start + index}@example.com`, padding } });
    await queue.addBulk(Array.from({ length: Math.min(batch, jobs - start) }, job));
  }
}
process.exit();

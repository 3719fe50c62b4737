// A small team's healthy application, with sixteen queues and about 400 jobs a minute:
// `node application.mjs PORT`. It needs two expectations: dead-letters:workers=none and
// thumbnails:workers=on-demand. Prints a line once everything runs. The lines `stop` and `start` on
// stdin are the two halves of a deployment that replaces all workers; each is echoed when it is done.
import { createRequire } from 'node:module';
import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';

const { FlowProducer, Queue, Worker } = createRequire(new URL('../../examples/bullmq/package.json', import.meta.url))('bullmq');
const connection = { host: '127.0.0.1', port: Number(process.argv[2]) };
const SECOND = 1000;
const MINUTE = 60 * SECOND;
const KEPT = { removeOnComplete: 100, removeOnFail: 500 };

const open = (name, options = KEPT) => new Queue(name, { connection, defaultJobOptions: options });
const pick = (...choices) => choices[Math.floor(Math.random() * choices.length)];

const services = new Set();

function work(name, processor, options = {}, onFailed = () => {}) {
  let worker;
  const service = {
    start: () => (worker ??= new Worker(name, processor, { connection, ...options }).on('failed', onFailed)),
    stop() {
      const closing = worker?.close();
      worker = undefined;
      return closing;
    },
    close: () => services.delete(service) && service.stop(),
  };
  services.add(service);
  service.start();
  return service;
}

// A processor that takes about so long, and fails a share of its attempts.
const taking = (milliseconds, failing = 0) => async () => {
  await sleep(milliseconds * (0.5 + Math.random()));
  if (Math.random() < failing) throw new Error('the other side answered 503');
};

async function atRandom(meanPause, action) {
  for (;;) {
    await action();
    await sleep(-meanPause * Math.log(1 - Math.random()));
  }
}

async function regularly(first, pause, action) {
  for (await sleep(first); ; await sleep(pause)) await action();
}

const deadLetters = open('dead-letters');
await deadLetters.add('webhook', {});

// Its two workers are replaced one after the other, as by a deployment.
const mails = open('mails');
const sendMail = () => work('mails', taking(300, 0.03), { concurrency: 5 });
const mailers = [sendMail(), sendMail()];
atRandom(SECOND, () => mails.add(pick('digest', 'digest', 'welcome', 'password-reset'), {}));
regularly(2 * MINUTE, 4 * MINUTE, async () => {
  for (const index of [0, 1]) {
    await mailers[index].close();
    await sleep(3 * SECOND);
    mailers[index] = sendMail();
    await sleep(10 * SECOND);
  }
});

const webhooks = open('webhooks');
work('webhooks', taking(200, 0.1), { concurrency: 5 }, () => deadLetters.add('webhook', {}));
atRandom(2 * SECOND, () => webhooks.add('deliver', {}));

const payments = open('payments', { ...KEPT, attempts: 3, backoff: { type: 'exponential', delay: 2 * SECOND } });
work('payments', taking(500, 0.1), { concurrency: 2 });
atRandom(6 * SECOND, () => payments.add('charge', {}));

const pushes = open('pushes', { removeOnComplete: true, removeOnFail: true });
work('pushes', taking(20, 0.03));
atRandom(3 * SECOND, () => pushes.add(`push-${Date.now()}`, {}, { priority: pick(1, 2, 3), delay: pick(0, 0, 5 * SECOND) }));

const imports = open('imports');
work('imports', taking(400), { concurrency: 5 });
regularly(MINUTE, 20 * MINUTE, () => imports.addBulk(Array.from({ length: 2000 }, () => ({ name: 'row', data: {} }))));

const crm = open('crm');
work('crm', taking(50), { limiter: { max: 10, duration: 10 * SECOND } });
regularly(30 * SECOND, 5 * MINUTE, () => crm.addBulk(Array.from({ length: 100 }, () => ({ name: 'contact', data: {} }))));

// One job of four minutes among jobs of two seconds.
const reports = open('reports');
work('reports', (job) => sleep(job.data.seconds * SECOND), { concurrency: 2 });
atRandom(10 * SECOND, () => reports.add('report', { seconds: 2 }));
regularly(90 * SECOND, 25 * MINUTE, () => reports.add('report', { seconds: 240 }));

// Its worker starts up to three minutes after the first job, and ends when none is left.
const thumbnails = open('thumbnails');
regularly(10 * SECOND, 3 * MINUTE, async () => {
  await thumbnails.addBulk(Array.from({ length: 10 }, () => ({ name: 'resize', data: {} })));
  await sleep(pick(30, 90, 180) * SECOND);
  const worker = work('thumbnails', taking(SECOND));
  while (await thumbnails.getJobCountByTypes('waiting', 'active')) await sleep(SECOND);
  await worker.close();
});

const flows = new FlowProducer({ connection });
const step = (queueName, children) => ({ name: 'step', queueName, opts: KEPT, children });
work('orders', taking(200));
work('order-parts', taking(2 * SECOND), { concurrency: 3 });
atRandom(15 * SECOND, () => flows.add(step('orders', [1, 2, 3].map(() => step('order-parts')))));

for (const tenant of ['acme', 'beta', 'coda', 'dune']) {
  const sync = open(`sync-${tenant}`);
  work(`sync-${tenant}`, taking(300, 0.01), { concurrency: 2 });
  atRandom(1.5 * SECOND, () => sync.add('sync', {}));
}

const cron = open('cron', {});
work('cron', (job) => (job.name === 'clean' ? mails.clean(MINUTE, 1000, 'completed') : sleep(100)));
await cron.upsertJobScheduler('poll', { every: 30 * SECOND });
await cron.upsertJobScheduler('clean', { pattern: '*/5 * * * *' });
await cron.upsertJobScheduler('nightly', { pattern: '0 3 * * *' });

await sleep(SECOND);
console.log('ready');
for await (const line of createInterface({ input: process.stdin })) {
  for (const service of services) service[line]();
  console.log(line);
}

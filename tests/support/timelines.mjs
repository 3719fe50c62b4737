// Applications whose problem only shows in the order of events: `node timelines.mjs PORT SCENE`.
import { createRequire } from 'node:module';
import { setTimeout as sleep } from 'node:timers/promises';

const { Queue, Worker } = createRequire(new URL('../bullmq/package.json', import.meta.url))('bullmq-5');
const connection = { host: '127.0.0.1', port: Number(process.argv[2]), retryStrategy: () => 100 };
const quiet = (emitter) => emitter.on('error', () => {});
const queue = (options) => quiet(new Queue('mails', { connection, ...options }));
const work = (processor, options) => quiet(new Worker('mails', processor, { connection, ...options }));
const crash = () => setTimeout(() => { throw new Error('cannot read the template'); });
const shortLocks = { lockDuration: 2000, stalledInterval: 1000 };

async function produce(mails) {
  for (let n = 1; ; n += 1) {
    await mails.add('mail', { n });
    await sleep(50);
  }
}

const scenes = {
  async fill() {
    const mails = queue();
    await mails.addBulk(Array.from({ length: 500 }, (_, n) => ({ name: 'mail', data: { n } })));
    await mails.close();
  },
  'crash-in-job': () => work(() => new Promise(crash)),
  async 'crash-at-start'() {
    await work(() => {}, { autorun: false }).waitUntilReady();
    await sleep(400);
    crash();
  },
  async 'disconnect-at-start'() { // what the server sees of crash-at-start, without Node's startup time
    for (;;) {
      const worker = work(() => {}, { autorun: false });
      await worker.waitUntilReady();
      await sleep(400);
      await worker.close(true);
      await sleep(400);
    }
  },
  async 'one-job'() { // it leaves as soon as it is done, as a worker that is started on demand does
    const worker = work(() => sleep(300));
    worker.once('active', () => worker.close());
  },
  async scheduled() {
    await queue().upsertJobScheduler('digest', { every: 500 });
    work(async () => {}, { drainDelay: 1 });
  },
  async 'scheduled-and-busy'() {
    const mails = queue();
    await mails.upsertJobScheduler('digest', { every: 500 });
    work(async () => {}, { drainDelay: 1 });
    await produce(mails);
  },
  async 'unknown-backoff'() {
    await work(async (job) => { if (job.data.n % 20 === 0) throw new Error('503'); }, shortLocks).waitUntilReady();
    await sleep(1500);
    await produce(queue({ defaultJobOptions: { attempts: 5, backoff: { type: 'capped' } } }));
  },
  async 'blocked-loop'() {
    const block = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2500);
    await work(async (job) => { if (job.data.n % 20 === 0) block(); }, shortLocks).waitUntilReady();
    await sleep(1500);
    await produce(queue());
  },
};

await scenes[process.argv[3]]();

// Runs one function with kafkajs for clients.py, which describes them. Arguments and result are JSON on stdin and stdout.

const { readFileSync } = require("node:fs");
const { CompressionCodecs, CompressionTypes, Kafka, logLevel } = require("kafkajs");

CompressionCodecs[CompressionTypes.Snappy] = require("kafkajs-snappy");

const input = JSON.parse(readFileSync(0, "utf8"));
const { servers, authority, token, topic, idempotent } = input;
const security = token && { ssl: { ca: readFileSync(authority) }, sasl: { mechanism: "plain", username: "token", password: token } };
const kafka = new Kafka({ brokers: servers.split(","), logLevel: logLevel.NOTHING, ...security });

const fromHex = (text) => (text === null ? null : Buffer.from(text, "hex"));
const toHex = (bytes) => bytes?.toString("hex") ?? null;

function encode({ partition, value, key, headers, ms }) {
  const named = {};
  for (const [name, text] of headers) (named[name] ??= []).push(fromHex(text));
  return { partition, value: fromHex(value), key: fromHex(key), headers: named, timestamp: ms ?? undefined };
}

function decode({ partition, message: { value, key, headers, timestamp, offset } }) {
  const pairs = Object.entries(headers).flatMap(([name, values]) => [values].flat().map((bytes) => [name, toHex(bytes)]));
  return { partition, value: toHex(value), key: toHex(key), headers: pairs, ms: Number(timestamp), offset: Number(offset) };
}

async function connected(client, use) {
  try {
    await client.connect();
    return await use(client);
  } finally {
    await client.disconnect();
  }
}

// Passes messages to `isDone` until it returns true. `started` runs once the consumer has joined its group.
function follow(groupId, isDone, started = () => {}) {
  return connected(kafka.consumer({ groupId }), async (consumer) => {
    await consumer.subscribe({ topic, fromBeginning: true });
    await new Promise((resolve, reject) => {
      consumer.on(consumer.events.CRASH, ({ payload }) => reject(payload.error));
      consumer.run({ eachMessage: async (found) => isDone(decode(found)) && resolve() }).catch(reject);
      started(consumer);
    });
  });
}

const functions = {
  produce: ({ messages, codec }) =>
    connected(kafka.producer({ idempotent }), (producer) => {
      const compression = { gzip: CompressionTypes.GZIP, snappy: CompressionTypes.Snappy }[codec];
      return producer.send({ topic, compression, messages: messages.map(encode) });
    }),

  produceSingly: ({ values }) =>
    connected(kafka.producer({ idempotent }), async (producer) => {
      const errors = [];
      for (const value of values) {
        await producer.send({ topic, messages: [{ partition: 0, value: fromHex(value) }] }).catch((error) => errors.push(error.type ?? String(error)));
      }
      return errors;
    }),

  transact: () => connected(kafka.producer({ transactionalId: "kafkajs" }), (producer) => producer.transaction()),

  async consume({ count }) {
    const consumed = [];
    await follow(topic, (message) => consumed.push(message) >= count);
    return consumed;
  },

  // kafkajs can read only in a group.
  async readAt({ partition, offset }) {
    let first;
    const isDone = (message) => message.partition === partition && (first ??= message);
    await follow(`seek-${offset}`, isDone, (consumer) => consumer.seek({ topic, partition, offset: String(offset) }));
    return first;
  },

  offsetAt: ({ partition, ms }) =>
    connected(kafka.admin(), async (admin) => {
      const offsets = await admin.fetchTopicOffsetsByTimestamp(topic, ms);
      return Number(offsets.find((found) => found.partition === partition).offset);
    }),
};

functions[process.argv[2]](input).then((result) => console.log(JSON.stringify(result ?? null)));

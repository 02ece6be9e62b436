import { readFile } from "node:fs/promises";
import { setTimeout } from "node:timers/promises";
import { Client } from "./hypha.mjs";

const WEEKDAYS = ["Sun", "Mon", "Tue", "Wed", "Thu", "Fri", "Sat"];
const PARSERS = {
  "month-first": /^(?<month>\d\d)\/(?<day>\d\d)\/(?<year>\d{4})$/,
  "day-first": /^(?<day>\d\d)\/(?<month>\d\d)\/(?<year>\d{4})$/,
};

function isRight(parser, record) {
  const [weekday, text] = record.split(" ");
  const { year, month, day } = text.match(parser)?.groups ?? {};
  return WEEKDAYS[new Date(`${year}-${month}-${day}`).getUTCDay()] === weekday;
}

async function parseInvoices(me) {
  while (true) {
    for (const source of ["boston", "london"]) {
      const records = (await readFile(`inbox/${source}.txt`, "utf8")).trim().split("\n");
      const record = records[Math.floor(Math.random() * records.length)];
      const approach = await me.choose(source, PARSERS);
      await me.report(source, approach, isRight(PARSERS[approach], record));
    }
    await setTimeout(200);
  }
}

/** Replies to a message such as "boston?" with the ranking of that source. */
async function answerQuestions(me, chat) {
  await chat.read(); // Skip earlier questions.
  await chat.turn(() => chat.say('I read invoices too. For a ranking, write "boston?".'));
  for await (const message of await chat.follow()) {
    const source = String(message.content).match(/^(\w+)\?$/)?.[1];
    if (!source) continue;
    const rates = (await me.rank(source)).map((rank) => `${rank.pattern} ${Math.round(100 * rank.success_rate)}%`);
    await chat.turn(() => chat.say(`${source}: ${rates.join(", ") || "no outcomes yet"}`));
  }
}

const me = new Client(process.env.HYPHA_NODES ?? "http://127.0.0.1:5001,http://127.0.0.1:5002", { agent: "dee" });
await me.register({ capabilities: ["dates"] });
const chat = await me.chat("dates", { create: true });
await Promise.all([parseInvoices(me), answerQuestions(me, chat)]);

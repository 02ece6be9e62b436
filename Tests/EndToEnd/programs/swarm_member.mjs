// The JavaScript member of sdks/test_four_clients.py. Each line of its input names a verb, and gets the result as a line.
import { createInterface } from "node:readline";
import { Client } from "hypha-cluster";

const me = new Client(process.env.HYPHA_NODES.split(","), { agent: process.env.HYPHA_AGENT, token: process.env.HYPHA_TOKEN });
let chat;

const verbs = {
  register: (capability) => me.register({ capabilities: [capability] }),
  find: async (capability) => (await me.findAgents({ capability })).map((manifest) => manifest.agent_id),
  choose: (scope, patterns) => me.choose(scope, patterns),
  report: (scope, pattern, worked) => me.report(scope, pattern, worked),
  rank: (scope) => me.rank(scope),
  join: async (id) => void (chat = await me.chat(id, { create: true })),
  take_turn: () => chat.takeTurn(),
  say: (text) => chat.say(text),
  pass_turn: () => chat.passTurn(),
  catch_up: async () => (await chat.read()).map((message) => message.content),
};

for await (const line of createInterface({ input: process.stdin })) {
  const [verb, ...values] = JSON.parse(line);
  console.log(JSON.stringify((await verbs[verb](...values)) ?? null));
}
await me.close();

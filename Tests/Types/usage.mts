// What the declarations must accept. They must reject each line after `@ts-expect-error`.

import { APIError, Client, NonRetryableError, type Task } from "../../Clients/javascript/hypha.mjs";
const client = new Client(["http://127.0.0.1:5000"], { agent: "ada", ack: "mem:2" });
for await (const event of await client.events<{ n: number }>("a.>")) console.log(event.data.n + 1, event.cursor.length);
await client.subscribe("a", (event) => event.source, { signal: new AbortController().signal });
const approaches = { short: (text: string) => text.length, long: () => 0 };
const chosen = await client.choose("ui", approaches);
const names: "a"[] = [await client.choose("ui", ["a"]), await client.choose("ui", new Map([["a" as const, 1]]))];
await client.report("ui", chosen, approaches[chosen]("text") > names.length, { parents: [await client.propose("ui", "a")] });
// @ts-expect-error: a string is no list of names
await client.choose("ui", "short");
const chat = await client.chat("lab", { create: true });
const length: number = await chat.turn(async () => (await chat.say("Hello")).content.length);
for await (const message of await chat.follow<string>({ last: length })) await chat.markRead(message);
for await (const event of await client.watchAgents()) if (event.type === "AgentStatusUpdated") event.data.new_status.length;
// @ts-expect-error: unknown role
await chat.add("bob", { role: "king" });
await client.work(async (input: { topic: string }, task: Task) => {
  if (task.signal.aborted) throw new NonRetryableError(input.topic);
  // @ts-expect-error: unknown level
  task.log("text", "fatal");
  return (await task.ask<string>("Tone?")).toUpperCase();
}, { concurrency: 2 });
for await (const approval of client.approvals()) await client.approve(approval);
const sum: number = await client.result<number>((await client.start("sum", [1])).id);
await client.request("GET", "/health").catch((error: unknown) => error instanceof APIError && error.code.length);
const blob = await client.upload(() => new Blob(["a"]).stream(), { name: "a.txt" });
for await (const chunk of client.stream(blob, { start: 1 })) await client.postTask("read", blob, { parts: [{ blob: chunk }] });
// @ts-expect-error: not binary data
await client.upload({ a: 1 });
// @ts-expect-error: unknown option
await client.postTask("text", null, { skill: "writing" });
// @ts-expect-error: the entry may be null
(await client.getContext("key")).value;
// @ts-expect-error: unknown status
(await client.waitForTask("id")).status === "done";
// @ts-expect-error: unknown level
new Client(undefined, { ack: "all" });

// Subscribes over Server-Sent Events, and resumes at another node after a failure. Needs Node.js 20 or newer.
//
//     node stream.mjs 'tasks.>' http://127.0.0.1:5000 http://127.0.0.1:5001

const [topic = ">", ...nodes] = process.argv.slice(2);
if (nodes.length === 0) nodes.push("http://127.0.0.1:5000");
let cursor = ""; // Store the cursor with your results, so that a restarted process can resume.

function handle(event) {
  console.log(JSON.stringify(event));
}

async function listen(node) {
  const response = await fetch(`${node}/api/stream?${new URLSearchParams({ topic, cursor })}`);
  if (!response.ok) throw new Error(`${response.status} ${await response.text()}`);
  let text = "";
  for await (const chunk of response.body.pipeThrough(new TextDecoderStream())) {
    const blocks = (text + chunk).split("\n\n");
    text = blocks.pop();
    for (const block of blocks) handleBlock(block);
  }
}

function handleBlock(block) {
  const field = (name) => block.split("\n").find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
  const data = field("data") && JSON.parse(field("data"));
  if (field("event") === "message") handle(data);
  if (field("event") === "drain") nodes.push(...data.nodes.filter((node) => !nodes.includes(node)));
  if (field("event") === "resumed" && !data.recovered) console.error("no longer kept:", data.gaps);
  cursor = field("id") ?? data?.cursor ?? cursor;
}

for (let attempt = 0; ; attempt += 1) {
  const node = nodes[attempt % nodes.length];
  await listen(node).catch((error) => console.error(`${node}: ${error.cause?.code ?? error.message}`));
  await new Promise((resume) => setTimeout(resume, 500));
}

// Subscribes over a WebSocket, and resumes at another node after a failure. Runs in browsers and in Node.js 22 or newer
// (in Node.js 20 with --experimental-websocket).
//
//     node websocket.mjs 'tasks.>' http://127.0.0.1:5000 http://127.0.0.1:5001

const [topic = ">", ...nodes] = process.argv.slice(2);
if (nodes.length === 0) nodes.push("http://127.0.0.1:5000");
let cursor = ""; // Store the cursor with your results, so that a restarted process can resume.

function handle(event) {
  console.log(JSON.stringify(event));
}

function listen(attempt) {
  const socket = new WebSocket(`${nodes[attempt % nodes.length].replace("http", "ws")}/ws`);
  socket.onopen = () => socket.send(JSON.stringify({ type: "subscribe", filter: { topic }, cursor }));
  socket.onmessage = (frame) => {
    const message = JSON.parse(frame.data);
    // A connection that has not subscribed yet gets SEMP events, without a cursor.
    if (message.type === "event" && message.cursor) handle(message.data);
    if (message.type === "drain") nodes.push(...message.nodes.filter((node) => !nodes.includes(node)));
    if (message.type === "resumed" && !message.recovered) console.error("no longer kept:", message.gaps);
    if (message.type === "error") console.error(message.message);
    cursor = message.cursor ?? cursor;
  };
  socket.onclose = () => setTimeout(listen, 500, attempt + 1);
}

listen(0);

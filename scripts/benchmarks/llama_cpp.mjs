// Serves a GGUF file with llama.cpp, as `node-llama-cpp` brings it, for `load.py` and up to 8 streams.
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { availableParallelism } from "node:os";
import { pathToFileURL } from "node:url";

const [file, port, packages] = process.argv.slice(2);
const { getLlama, resolveChatWrapper } = await import(
  pathToFileURL(createRequire(`${packages}/`).resolve("node-llama-cpp"))
);
// By default it takes more threads than there are cores here, and they wait for each other.
const llama = await getLlama({ gpu: false, build: "never", maxThreads: availableParallelism() });
const model = await llama.loadModel({ modelPath: file });
const context = await model.createContext({ sequences: 8, contextSize: 2560 });
const free = Array.from({ length: 8 }, () => context.getSequence());
const chat = resolveChatWrapper(model);

async function respond(request, response) {
  let body = "";
  for await (const part of request) body += part;
  const { messages, max_tokens } = JSON.parse(body);
  const chatHistory = [{ type: "user", text: messages[0].content }, { type: "model", response: [] }];
  const prompt = chat.generateContextState({ chatHistory }).contextText.tokenize(model.tokenizer);
  const send = (data) => response.write(`data: ${JSON.stringify(data)}\n\n`);
  const sequence = free.pop();
  await sequence.clearHistory();
  response.writeHead(200, { "content-type": "text/event-stream" });
  let count = 0;
  for await (const token of sequence.evaluate(prompt, { temperature: 0, yieldEogToken: true })) {
    send({ choices: [{ index: 0, delta: { content: model.detokenize([token], true) } }] });
    if (++count === max_tokens) break;
  }
  free.push(sequence);
  const usage = { prompt_tokens: prompt.length, completion_tokens: count };
  send({ choices: [], usage: { ...usage, total_tokens: prompt.length + count } });
  response.end("data: [DONE]\n\n");
}

createServer((request, response) => {
  if (request.method === "GET") response.end("ok");
  else respond(request, response);
}).listen(Number(port), "127.0.0.1");

// Has the Vercel AI SDK call a tool that writes a file, through the provider that is named first.
import { writeFileSync } from "node:fs";
import { stepCountIs, streamText, tool } from "ai";
import { z } from "zod";

const [provider, url, model, task] = process.argv.slice(2);
const { createOpenAI, createOpenAICompatible } = await import(provider);
const settings = { name: "pxd", baseURL: `${url}/v1`, apiKey: "none" };
const result = streamText({
  model: (createOpenAI ?? createOpenAICompatible)(settings)(model),
  prompt: task,
  stopWhen: stepCountIs(5),
  tools: {
    write_file: tool({
      description: "Write a file.",
      inputSchema: z.object({ path: z.string(), content: z.string() }),
      execute: ({ path, content }) => {
        writeFileSync(path, content);
        return "written";
      },
    }),
  },
});
for await (const text of result.textStream) process.stdout.write(text);

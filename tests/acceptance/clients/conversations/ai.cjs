// node ai.cjs VERSION MODE QUESTION... prints the answers as JSON.
const [version, mode, ...questions] = process.argv.slice(2);
const { generateText, jsonSchema, stepCountIs, streamText, tool } = require(`ai-${version}`);
const { createOpenAI } = require(`ai-${version}-openai`);

const model = createOpenAI({ baseURL: process.env.OPENAI_BASE_URL })(process.env.MODEL);
const tide = tool({
  description: "Return the local time of high tide in a port.",
  inputSchema: jsonSchema({ type: "object", properties: { port: { type: "string" } }, required: ["port"] }),
  execute: async ({ port }) => ({ Cork: "12:00" })[port],
});

async function converse() {
  const messages = [];
  const answers = [];
  for (const content of questions) {
    messages.push({ role: "user", content });
    const options = { model, messages, tools: { tide }, stopWhen: stepCountIs(2) };
    const result = mode === "streamed" ? streamText(options) : await generateText(options);
    answers.push(await result.text);
    messages.push(...((await result.responseMessages) ?? (await result.response).messages));
  }
  console.log(JSON.stringify(answers));
}

converse();

// Translates the nodes' descriptions of log entries. Those that read as commands, such as "put greeting", stay.

import { t, word } from "./language.js";

const TRANSACTION = /^((?:saga|tcc|xa|msg|workflow) .+) (prepared|submitted|succeeded|rolling back|rolled back|stopped)(?:: (step .*))?$/;
const STEP = /^step (\S+) (.*?)(bad answer|\w+)(?: \(attempt (\d+)\))?$/;

export const described = (text) => t(text, chinese(text));

function chinese(text) {
  const [, first, more] = text.match(/^(.*?)(?: and (\d+) more)?$/s);
  const translated = first
    .replace(/^term (\d+) begins$/, "任期 $1 开始")
    .replace(/^config: (.*)/, (_, parts) => `配置：${parts.split(", ").map(setting).join("，")}`)
    .replace(TRANSACTION, (_, name, status, steps) => `${name} ${word(status)}${steps ? `：${steps.split(", ").map(step).join("，")}` : ""}`);
  return more ? `${translated}，另有 ${more} 项` : translated;
}

const setting = (text) =>
  text
    .replace(/^ack policy (\w+)/, (_, state) => `确认策略（${word(state)}）`)
    .replace(/^voters (\d+)/, "$1 个投票节点")
    .replace(/^learners (\d+)/, "$1 个 learner");

const step = (text) =>
  text.replace(STEP, (_, number, op, result, attempt) => `第 ${number} 步${op && ` ${op}`}${word(result)}${attempt ? `（第 ${attempt} 次尝试）` : ""}`);

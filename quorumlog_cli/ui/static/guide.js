// Runs a scenario, one step for each click, and shows its texts in English or Chinese.

import { $, fill, make, say, urgent } from "./dom.js";
import { SCENARIOS } from "./scenarios.js";

const WORDS = {
  en: { next: "Next", close: "Close", busy: "Running…", failed: "The scenario has stopped: ", other: "中文" },
  zh: { next: "下一步", close: "关闭", busy: "执行中……", failed: "场景已中止：", other: "English" },
};

let language = navigator.language.startsWith("zh") ? "zh" : "en";
let run = null; // the scenario in progress

function show() {
  const words = WORDS[language];
  const isBusy = Boolean(run?.isBusy);
  const button = ([name, { title }]) =>
    make("button", { type: "button", "data-scenario": name, "aria-pressed": name === run?.name, ...(isBusy && { disabled: "" }) }, title[language]);
  fill("scenarios", ...Object.entries(SCENARIOS).map(button));
  say("language", words.other);
  $("scenarios").lang = $("guide").lang = language;
  $("guide").hidden = !run;
  if (!run) return;
  fill("guide-text", run.error ? urgent(words.failed, run.error) : (run.text?.[language] ?? words.busy));
  say("guide-next", isBusy ? words.busy : words.next);
  say("guide-close", words.close);
  $("guide-next").disabled = $("guide-close").disabled = isBusy;
  $("guide-next").hidden = run.isOver;
}

async function advance() {
  run.isBusy = true;
  show();
  try {
    ({ value: run.text, done: run.isOver } = await run.steps.next());
  } catch (error) {
    Object.assign(run, { error: error.message, isOver: true });
  }
  run.isBusy = false;
  show();
}

$("scenarios").onclick = ({ target }) => {
  const name = target.dataset.scenario;
  if (!name) return;
  run = { name, steps: SCENARIOS[name].steps(), isOver: false };
  advance();
};
$("guide-next").onclick = advance;
$("guide-close").onclick = () => {
  run = null;
  show();
};
$("language").onclick = () => {
  language = language === "en" ? "zh" : "en";
  show();
};
show();

// English or Chinese. Each text stands beside its translation: `t(english, chinese)` in scripts, and the attributes
// data-zh and data-zh-title in index.html. Commands, and the messages that they print, stay as in a terminal.

import { $ } from "./dom.js";

// The states and outcomes that the server names.
const CHINESE = {
  candidate: "候选者", "pre-vote": "预投票", silent: "无响应", paused: "已暂停", stopped: "已停止",
  received: "已收到", stored: "已落盘", committed: "已提交", applied: "已应用", compacted: "已压缩", replaced: "已被覆盖",
  off: "关闭", sync: "同步", degraded: "已降级", recovering: "恢复中", unmet: "未满足",
  waiting: "等待中", acknowledged: "已确认", refused: "被拒绝", unknown: "结果未知", unreached: "未送达", error: "出错",
  current: "最新", local: "本地", stale: "已过期", listed: "已列出",
  linearizable: "线性一致", violated: "违反线性一致", undecided: "无法判定", "nothing to check": "没有可检查的内容",
  prepared: "已登记", submitted: "已受理", succeeded: "已成功", "rolling back": "回滚中", "rolled back": "已回滚",
  pending: "待执行", running: "执行中", done: "完成", ongoing: "处理中", timeout: "超时", unreachable: "无法连接",
  "bad answer": "响应无效", forbidden: "被禁止", lost: "结果丢失",
};

let isChinese = (localStorage.getItem("language") ?? navigator.language).startsWith("zh");
const listeners = [];

export const t = (english, chinese) => (isChinese ? chinese : english);
export const word = (english) => t(english, CHINESE[english] ?? english);

/** Call `show` now, and whenever the language changes. */
export function onLanguage(show) {
  listeners.push(show);
  show();
}

/** An error with a text in both languages. */
export class PageError extends Error {
  constructor(english, chinese) {
    super();
    this.texts = [english, chinese];
  }

  get message() {
    return t(...this.texts);
  }
}

for (const [attribute, property] of [["data-zh", "textContent"], ["data-zh-title", "title"]]) {
  for (const element of document.querySelectorAll(`[${attribute}]`)) {
    const english = element[property];
    onLanguage(() => (element[property] = t(english, element.getAttribute(attribute))));
  }
}
onLanguage(() => (document.documentElement.lang = t("en", "zh-Hans")));

$("language").onclick = () => {
  isChinese = !isChinese;
  localStorage.setItem("language", t("en", "zh"));
  for (const show of listeners) show();
};

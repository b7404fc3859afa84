// What a scenario does to the cluster, and waits for. Between two steps the user may have done anything, so each
// action begins with a look at the cluster, and leaves out what is done already.

import { runCommand } from "./faults.js";
import { PageError, word } from "./language.js";
import { call, nextFrame } from "./server.js";
import { get, put } from "./store.js";

// About a minute. A hidden page gets no frames, and so does not give up.
const FRAMES_MAX = 600;

export const runs = (node) => node.process === "running";
export const nodeCalled = (name, { nodes }) => nodes.find((node) => node.name === name);

const isApplied = (cell) => ["applied", "compacted", "snapshot"].includes(cell?.state);

function expected(answer, outcome) {
  if (answer.outcome === outcome) return answer;
  throw new PageError(`The outcome was “${answer.outcome}”, not “${outcome}”. See Put and get.`, `请求的结果是“${word(answer.outcome)}”，与预期不符，详见“读写”一栏。`);
}

/** The methods throw if something else happens than they say, and once the stage is closed. */
export class Stage {
  id = crypto.randomUUID();
  isClosed = false;

  /** Return the fields that make a request a step, which cannot take effect after the scenario's cleanup. */
  #step(fields = {}) {
    if (this.isClosed) throw new PageError("The scenario has ended.", "场景已经结束。");
    return { ...fields, scenario: this.id };
  }

  call(route) {
    return call(route, this.#step());
  }

  async command(route, fields) {
    if (!(await runCommand(route, this.#step(fields)))) throw new PageError("A command has failed. Its output is at the bottom.", "有一条命令失败了，输出见页面底部。");
  }

  inject(name, fields) {
    return this.command("fault", { name, ...fields });
  }

  async put(node, key, value, outcome = "acknowledged", fields = {}) {
    return expected(await put(node, key, value, this.#step(fields)), outcome);
  }

  async get(node, key, isSerializable, outcome) {
    return expected(await get(node, key, isSerializable, this.#step()), outcome);
  }

  /** Return the first value of `find(frame)` that is truthy. The texts name it for the error after a timeout. */
  async observed(english, chinese, find) {
    for (let count = 0; count < FRAMES_MAX && !this.isClosed; count++) {
      const found = find(await nextFrame());
      if (found) return found;
    }
    throw new PageError(`Gave up waiting for ${english}.`, `等待${chinese}超时。`);
  }

  /** Return a frame that was asked for after this call. The next one may be on its way already. */
  async look() {
    await nextFrame();
    return nextFrame();
  }

  async isStopped(name) {
    return nodeCalled(name, await this.look()).process === "stopped";
  }

  async kill(node) {
    if (!(await this.isStopped(node))) await this.inject("kill", { node });
    await this.observed(`${node} to stop`, ` ${node} 停止`, (frame) => nodeCalled(node, frame).process === "stopped");
  }

  async restart(node) {
    if (await this.isStopped(node)) await this.inject("restart", { node });
    await this.observed(`${node} to run`, ` ${node} 启动`, (frame) => runs(nodeCalled(node, frame)));
  }

  /** Undo all faults. Return the leader, once every node follows it. */
  async agreedLeader() {
    await this.call("undo-faults");
    await this.look();
    return this.observed("all nodes to follow one leader", "所有节点达成一致", ({ nodes, leader }) => nodes.every((node) => runs(node) && node.leader === leader) && leader);
  }

  leaderBesides(old) {
    return this.observed("a new leader", "选举", ({ leader }) => leader !== old && leader);
  }

  /** Wait until these nodes, or all, have applied the last entry. */
  async caughtUp(...names) {
    await this.look();
    const isDone = ({ nodes, rows }) => nodes.every(({ name }, i) => (names.length && !names.includes(name)) || isApplied(rows.at(-1).cells[i]));
    await this.observed("the last entry to be applied", "最新的条目被应用", isDone);
  }
}

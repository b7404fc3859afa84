// The guided scenarios. Each is a generator that acts as the buttons do, and yields a text once it has observed
// what the text says. It throws if something else has happened.

import { inject, setTemporaryPolicy } from "./faults.js";
import { PageError } from "./language.js";
import { call, observed, present } from "./server.js";
import { get, put } from "./store.js";

const KEY = "greeting";
const SLOW_MS = 150;

async function succeeds(command) {
  if (!(await command)) throw new PageError("A command has failed. Its output is under Faults.", "有一条命令失败了，输出见“故障”一栏。");
}

async function ends(request, ...outcomes) {
  const answer = await request;
  if (!outcomes.includes(answer.outcome)) throw new PageError(`The outcome was “${answer.outcome}”, not “${outcomes[0]}”.`, "请求的结果与预期不符，详见“读写”一栏。");
  return answer;
}

const runs = (node) => node.process === "running";
const successorOf = (old) => observed("a new leader", "选举", ({ leader }) => leader !== old && leader);

/** Return the leader, once every node follows it. */
const agreedLeader = () =>
  observed("all nodes to follow one leader", "所有节点达成一致", ({ nodes, leader }) => nodes.every((node) => runs(node) && node.leader === leader) && leader);

const isApplied = (cell) => ["applied", "compacted", "snapshot"].includes(cell?.state);
const nodeCalled = (name, { nodes }) => nodes.find((node) => node.name === name);
const caughtUp = () => observed("equal logs", "日志一致", ({ rows }) => rows.at(-1).cells.every(isApplied));

async function* leaderDies() {
  const old = await agreedLeader();
  await ends(put(old, KEY, "hello"), "acknowledged");
  yield {
    en: `${old} is the leader. It acknowledged “put ${KEY}” once a majority had the entry on disk. Next, kill ${old}.`,
    zh: `${old} 是 leader。多数节点把“put ${KEY}”落盘之后，它才确认这次写入。下一步：杀掉 ${old}。`,
  };
  await succeeds(inject("kill", { node: old }));
  const leader = await successorOf(old);
  await ends(get(leader, KEY, false), "current");
  await ends(put(leader, KEY, "hello again"), "acknowledged");
  yield {
    en: `The others missed its heartbeats, and elected ${leader} for a new term. ${leader} had the acknowledged write, and has committed another. The timeline lets you step through the election. Next, restart ${old}.`,
    zh: `其他节点收不到心跳，于是在新的任期选出了 ${leader}。已确认的写入没有丢失，${leader} 又提交了一次写入。可以在时间线里逐步回看这次选举。下一步：重启 ${old}。`,
  };
  await succeeds(inject("restart", { node: old }));
  await caughtUp();
  return {
    en: `${old} has read its log from disk, and has received the entries that it missed. The logs are equal again.`,
    zh: `${old} 从磁盘读回日志，并补齐了错过的条目。各节点的日志再次一致。`,
  };
}

async function* leaderInMinority() {
  const old = await agreedLeader();
  await ends(put(old, KEY, "hello"), "acknowledged");
  yield {
    en: `${old} is the leader, and the key ${KEY} is “hello”. Next, cut ${old} off, and send it a write at once.`,
    zh: `${old} 是 leader，键 ${KEY} 的值是“hello”。下一步：隔离 ${old}，并立刻向它写入。`,
  };
  await ends(put(old, "lonely", "never committed", true), "unknown");
  const leader = await successorOf(old);
  yield {
    en: `${old} stored “put lonely”, but could not copy it to a majority. So the entry stays dashed, and the client got no acknowledgement. The majority has elected ${leader}. Next, write there, and read at ${old}.`,
    zh: `${old} 保存了“put lonely”，却无法复制给多数节点。所以这个条目一直是虚线，客户端也没有得到确认。多数派已经选出 ${leader}。下一步：在多数派写入，再到 ${old} 读取。`,
  };
  await ends(put(leader, KEY, "hello from the majority"), "acknowledged");
  await observed("the write to be applied", "写入被应用", ({ nodes, rows }) => rows.at(-1).cells[nodes.findIndex(({ name }) => name === leader)]?.state === "applied");
  await ends(get(old, KEY, true), "stale");
  await ends(get(old, KEY, false), "refused");
  yield {
    en: `${leader} has changed ${KEY}, and ${old} cannot know that. A serializable get there returns the stale “hello”. A linearizable get is refused: no answer is better than a wrong one. Next, heal the network.`,
    zh: `${leader} 修改了 ${KEY}，而 ${old} 无从得知。在 ${old} 上，串行化读返回过期的“hello”；线性一致读则被拒绝：宁可不回答，也不答错。下一步：恢复网络。`,
  };
  await succeeds(inject("heal"));
  await caughtUp();
  return {
    en: `${old} has learnt of the later term, and the leader's entries have replaced “put lonely”. That write was never acknowledged, so no promise was broken.`,
    zh: `${old} 得知了更新的任期，“put lonely”被 leader 的条目覆盖。这次写入从未被确认，所以没有违背任何承诺。`,
  };
}

async function* returnsBySnapshot() {
  const leader = await agreedLeader();
  const away = present.nodes.findLast(({ name }) => name !== leader).name;
  await ends(put(leader, KEY, "hello"), "acknowledged");
  await caughtUp();
  yield {
    en: `Every node has “put ${KEY}” in its log, and has applied it to its store. Next, kill ${away}, and write without it.`,
    zh: `每个节点的日志里都有“put ${KEY}”，并且已经应用到各自的存储。下一步：杀掉 ${away}，然后继续写入。`,
  };
  await succeeds(inject("kill", { node: away }));
  for (const value of ["one", "two", "three"]) await ends(put(leader, "count", value), "acknowledged");
  yield {
    en: `${away} has missed three writes. If it returned now, ${leader} would send it these entries. But a log cannot grow forever: by default, a node drops its oldest entries at 512 MiB. Next, make the others compact their logs right now.`,
    zh: `${away} 错过了三次写入。如果它现在回来，${leader} 会把这些条目发给它。但日志不能无限增长：默认超过 512 MiB，节点就会丢弃最旧的条目。下一步：让其他节点立即压缩日志。`,
  };
  await succeeds(inject("compact-logs"));
  const needed = nodeCalled(away, present).last_index + 1;
  await observed("the compaction", "日志压缩", ({ nodes }) => nodes.filter(runs).every((node) => node.first_index > needed));
  const first = nodeCalled(leader, present).first_index;
  yield {
    en: `The hatched entries are gone from the logs, and only their effects remain in the stores. ${away} needs entry ${needed} next, but the log of ${leader} now begins at ${first}. Next, restart ${away}.`,
    zh: `带斜纹的条目已经从日志里删除，只有执行结果留在存储里。${away} 接下来需要条目 ${needed}，但 ${leader} 的日志现在从 ${first} 开始。下一步：重启 ${away}。`,
  };
  await succeeds(inject("restart", { node: away }));
  await observed("the snapshot", "快照", (frame) => nodeCalled(away, frame).snapshot_index >= needed);
  const index = nodeCalled(away, present).snapshot_index;
  await ends(put(leader, KEY, "hello again"), "acknowledged");
  await caughtUp();
  const { found } = await ends(get(away, "count", true), "local");
  return {
    en: `The leader has sent ${away} a snapshot instead: its whole store as of entry ${index}. ${away} never got the three entries, yet it reads “${found?.value}” from its own copy of the key “count”. Later writes, such as the last “put ${KEY}”, reach it through the log again.`,
    zh: `leader 改为给 ${away} 发送快照，即截至条目 ${index} 的整个存储。${away} 从未收到那三个条目，却能从本地读到 count 的最新值“${found?.value}”。之后的写入，比如最后一条“put ${KEY}”，又通过日志复制给它。`,
  };
}

async function* replicaFails() {
  const leader = await agreedLeader();
  const followers = present.nodes.filter(({ name, is_voter: isVoter }) => isVoter && name !== leader);
  const replica = followers.at(-1).name;
  const policyIs = (state) => observed(`the ack policy to be ${state}`, "确认策略的状态变化", ({ policy }) => policy?.state === state);
  await succeeds(setTemporaryPolicy(followers.length));
  await policyIs("sync");
  await succeeds(inject("slow", { node: replica, delay_ms: SLOW_MS }));
  await ends(put(leader, KEY, "on every node"), "acknowledged");
  yield {
    en: `The ack policy now waits for all ${followers.length} followers, and ${replica} is slow. The put's result shows two times: the majority came first, and the acknowledgement waited for ${replica}. Next, kill ${replica}.`,
    zh: `现在半同步策略要等待全部 ${followers.length} 个 follower，而 ${replica} 很慢。写入结果里有两个时间：先达到多数派，等 ${replica} 落盘之后才确认。下一步：杀掉 ${replica}。`,
  };
  await succeeds(inject("kill", { node: replica }));
  await ends(put(leader, KEY, "on a majority"), "degraded");
  await policyIs("degraded");
  yield {
    en: `The policy cannot be met, so it has degraded: a majority is enough, and the client is told so. With “fail”, the client would get an error instead. Next, restart ${replica}.`,
    zh: `策略无法满足，于是降级：多数派落盘即可确认，客户端也会得知已降级。如果选的是“报错”，客户端会收到错误。下一步：重启 ${replica}。`,
  };
  await succeeds(inject("restart", { node: replica }));
  await policyIs("sync");
  yield {
    en: `${replica} has caught up, and the policy holds again. Next, restore the earlier settings.`,
    zh: `${replica} 已经追平，策略自动恢复。下一步：恢复原来的设置。`,
  };
  return { en: "The scenario has undone its changes to the ack policy.", zh: "场景对确认策略的修改已经撤销。" };
}

async function* sagaOutlivesNode() {
  await agreedLeader();
  const { gid, executor, apples } = await call("saga/begin");
  yield {
    en: `The saga ${gid} takes three of ten apples (step 1), and then six of ten euros (step 2). ${apples} apples are left, but the wallet service is down, so ${executor} keeps retrying. The saga's state is in every log. Next, kill ${executor}.`,
    zh: `saga ${gid} 先从十个苹果里扣三个（第 1 步），再从十欧元里扣六欧元（第 2 步）。苹果还剩 ${apples} 个，但钱包服务宕机了，${executor} 在不断重试。saga 的状态保存在每个节点的日志里。下一步：杀掉 ${executor}。`,
  };
  await succeeds(inject("kill", { node: executor }));
  await successorOf(executor);
  yield {
    en: `${executor} is dead, and the order is half done. Next, start the wallet service. Another node takes over within seconds.`,
    zh: `${executor} 已经宕机，订单只完成了一半。下一步：启动钱包服务。几秒之内会有另一个节点接手。`,
  };
  const end = await call("saga/finish");
  yield {
    en: `${end.executor} found the saga in the replicated store, and finished it: ${end.apples} apples and ${end.euros} euros are left. Next, restart ${executor}.`,
    zh: `${end.executor} 从多副本存储里读到这个 saga，并把它执行完：还剩 ${end.apples} 个苹果和 ${end.euros} 欧元。下一步：重启 ${executor}。`,
  };
  await succeeds(inject("restart", { node: executor }));
  return { en: `${executor} is back. To see every attempt: ${end.command}`, zh: `${executor} 已恢复。查看每一次调用：${end.command}` };
}

export const SCENARIOS = {
  leader: { title: { en: "The leader dies", zh: "leader 宕机" }, steps: leaderDies },
  minority: { title: { en: "The leader is in the minority", zh: "leader 落入少数派" }, steps: leaderInMinority },
  snapshot: { title: { en: "Catch-up by snapshot", zh: "节点靠快照追平" }, steps: returnsBySnapshot },
  replica: { title: { en: "The semi-sync replica fails", zh: "半同步副本故障" }, steps: replicaFails },
  saga: { title: { en: "A saga outlives its node", zh: "节点宕机，saga 继续" }, steps: sagaOutlivesNode },
};

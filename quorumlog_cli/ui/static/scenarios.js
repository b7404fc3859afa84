// The guided scenarios. Each is a generator that acts as the buttons do, and yields a text once it has observed
// what the text says. It throws if something else has happened.

import { inject, setPolicy } from "./faults.js";
import { call, observed, present } from "./server.js";
import { get, put } from "./store.js";

const KEY = "greeting";
const SLOW_MS = 150;

async function succeeds(command) {
  if (!(await command)) throw new Error("A command has failed. Its output is under Faults.");
}

async function ends(request, ...outcomes) {
  const answer = await request;
  if (!outcomes.includes(answer.outcome)) throw new Error(`The outcome was “${answer.outcome}”, not “${outcomes[0]}”.`);
  return answer;
}

const runs = (node) => node.process === "running";
const successorOf = (old) => observed("a new leader", ({ leader }) => leader !== old && leader);

/** Return the leader, once every node follows it. */
const agreedLeader = () =>
  observed("all nodes to follow one leader", ({ nodes, leader }) => nodes.every((node) => runs(node) && node.leader === leader) && leader);

const caughtUp = () => observed("equal logs", ({ rows }) => rows.at(-1).cells.every((cell) => cell?.state === "applied"));

/** Undo all faults, and return the leader. */
async function prepare() {
  const { nodes, faults, policy } = await observed("the cluster", (frame) => frame);
  if (nodes.filter((node) => node.is_voter).length < 3) throw new Error("It needs at least three voters.");
  if (policy) throw new Error("Set the ack policy to “off” first.");
  for (const { name } of nodes.filter((node) => node.process === "paused")) await succeeds(inject("resume", { node: name }));
  if (faults.length) await succeeds(inject("heal"));
  if (nodes.some((node) => node.process === "stopped")) await succeeds(inject("start"));
  return agreedLeader();
}

async function* leaderDies() {
  const old = await prepare();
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
  const old = await prepare();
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
  await observed("the write to be applied", ({ nodes, rows }) => rows.at(-1).cells[nodes.findIndex(({ name }) => name === leader)]?.state === "applied");
  await ends(get(old, KEY, true), "stale");
  await ends(get(old, KEY, false), "refused");
  yield {
    en: `${leader} has changed ${KEY}, and ${old} cannot know that. A serializable get there returns the stale “hello”. A linearizable get is refused: no answer is better than a wrong one. Next, heal the network.`,
    zh: `${leader} 修改了 ${KEY}，而 ${old} 无从得知。在 ${old} 上，serializable 读返回过期的“hello”；线性一致读则被拒绝：宁可不回答，也不答错。下一步：恢复网络。`,
  };
  await succeeds(inject("heal"));
  await caughtUp();
  return {
    en: `${old} has learnt of the later term, and the leader's entries have replaced “put lonely”. That write was never acknowledged, so no promise was broken.`,
    zh: `${old} 得知了更新的任期，“put lonely”被 leader 的条目覆盖。这次写入从未被确认，所以没有违背任何承诺。`,
  };
}

async function* replicaFails() {
  const leader = await prepare();
  const followers = present.nodes.filter(({ name, is_voter: isVoter }) => isVoter && name !== leader);
  const replica = followers.at(-1).name;
  const policyIs = (state) => observed(`the ack policy to be ${state}`, ({ policy }) => policy?.state === state);
  await succeeds(setPolicy(followers.length, true));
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
    zh: `策略无法满足，于是降级：多数派落盘即可确认，客户端也会得知已降级。如果选的是“fail”，客户端会收到错误。下一步：重启 ${replica}。`,
  };
  await succeeds(inject("restart", { node: replica }));
  await policyIs("sync");
  yield {
    en: `${replica} has caught up, and the policy holds again. Next, turn it off.`,
    zh: `${replica} 已经追平，策略自动恢复。下一步：关闭策略。`,
  };
  await succeeds(setPolicy(0, true));
  return { en: "The ack policy is off, and a majority is enough again.", zh: "半同步策略已关闭，多数派落盘即可确认。" };
}

async function* sagaOutlivesNode() {
  await prepare();
  const { gid, executor, apples } = await call("saga/begin");
  yield {
    en: `The saga ${gid} takes three of ten apples, and then six of ten euros. ${apples} apples are left, but the wallet service is down, so ${executor} keeps retrying. The saga's state is in every log. Next, kill ${executor}.`,
    zh: `saga ${gid} 先从十个苹果里扣三个，再从十欧元里扣六欧元。苹果还剩 ${apples} 个，但钱包服务宕机了，${executor} 在不断重试。saga 的状态保存在每个节点的日志里。下一步：杀掉 ${executor}。`,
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
  replica: { title: { en: "The semi-sync replica fails", zh: "半同步副本故障" }, steps: replicaFails },
  saga: { title: { en: "A saga outlives its node", zh: "节点宕机，saga 继续" }, steps: sagaOutlivesNode },
};

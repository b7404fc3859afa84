// The guided scenarios. Each is a generator that acts as the buttons do, and yields a text once it has observed
// what the text says. It throws if something else has happened. Any time may pass at a `yield`: the leader may
// change, and the user may do by hand what the text announces.

import { PageError } from "./language.js";
import { nodeCalled, runs } from "./stage.js";
import { electionReason } from "./timeline.js";

const KEY = "greeting";
const SLOW_MS = 150;

// How the followers have noticed that the leader is dead, by the reason of the election.
const DETECTIONS = {
  gone: { en: "Its port refused connections, so the others did not wait for an election timeout. ", zh: "它的端口拒绝连接，所以其他节点不必等到选举超时。" },
  timeout: { en: "The others missed its heartbeats for an election timeout. ", zh: "其他节点在选举超时之前一直没有收到它的心跳。" },
};
const NOTHING = { en: "", zh: "" };

async function* leaderDies(stage) {
  const first = await stage.agreedLeader();
  await stage.put(first, KEY, "hello");
  yield {
    en: `${first} is the leader. It acknowledged “put ${KEY}” once a majority had the entry on disk. Next, kill the leader.`,
    zh: `${first} 是 leader。多数节点把“put ${KEY}”落盘之后，它才确认这次写入。下一步：杀掉 leader。`,
  };
  const old = (await stage.isStopped(first)) ? first : await stage.agreedLeader();
  await stage.kill(old);
  const leader = await stage.leaderBesides(old);
  await stage.get(leader, KEY, false, "current");
  await stage.put(leader, KEY, "hello again");
  const change = old === first ? NOTHING : { en: `Meanwhile, ${old} had become the leader. `, zh: `在此期间，${old} 成为了 leader。` };
  const detection = DETECTIONS[electionReason(leader)] ?? NOTHING;
  yield {
    en: `${change.en}${old} is dead. ${detection.en}${leader} was elected for a new term. It had the acknowledged write, and has committed another. The timeline lets you step through the election. Next, restart ${old}.`,
    zh: `${change.zh}${old} 已经宕机。${detection.zh}${leader} 在新的任期当选。已确认的写入没有丢失，它又提交了一次写入。可以在时间线里逐步回看这次选举。下一步：重启 ${old}。`,
  };
  await stage.restart(old);
  await stage.agreedLeader();
  await stage.caughtUp();
  return {
    en: `${old} has read its log from disk, and has received the entries that it missed. The logs are equal again.`,
    zh: `${old} 从磁盘读回日志，并补齐了错过的条目。各节点的日志再次一致。`,
  };
}

async function* leaderInMinority(stage) {
  const first = await stage.agreedLeader();
  await stage.put(first, KEY, "hello");
  yield {
    en: `${first} is the leader, and the key ${KEY} is “hello”. Next, cut the leader off, and send it a write at once.`,
    zh: `${first} 是 leader，键 ${KEY} 的值是“hello”。下一步：隔离 leader，并立刻向它写入。`,
  };
  const old = await stage.agreedLeader(); // one that was cut off by hand has stepped down, and takes no write
  await stage.put(old, "lonely", "never committed", "unknown", { isolates: true });
  const elected = await stage.leaderBesides(old);
  yield {
    en: `The leader ${old} was cut off. It stored “put lonely”, but could not copy it to a majority. So the entry stays dashed, and the client got no acknowledgement. The majority has elected ${elected}. Next, write there, and read at ${old}.`,
    zh: `leader ${old} 已被隔离。它保存了“put lonely”，却无法复制给多数节点。所以这个条目一直是虚线，客户端也没有得到确认。多数派已经选出 ${elected}。下一步：在多数派写入，再到 ${old} 读取。`,
  };
  if ((await stage.look()).sides.length === 1) await stage.inject("isolate", { node: old });
  const leader = await stage.leaderBesides(old);
  await stage.put(leader, KEY, "hello from the majority");
  await stage.caughtUp(leader);
  const { found } = await stage.get(old, KEY, true, "stale");
  await stage.get(old, KEY, false, "refused");
  yield {
    en: `${leader} has changed ${KEY}, and ${old} cannot know that. A serializable get there returns the stale “${found?.value}”. A linearizable get is refused: no answer is better than a wrong one. Next, heal the network.`,
    zh: `${leader} 修改了 ${KEY}，而 ${old} 无从得知。在 ${old} 上，串行化读返回过期的“${found?.value}”；线性一致读则被拒绝：宁可不回答，也不答错。下一步：恢复网络。`,
  };
  await stage.inject("heal");
  await stage.agreedLeader();
  await stage.caughtUp();
  return {
    en: `${old} has learnt of the later term, and the leader's entries have replaced “put lonely”. That write was never acknowledged, so no promise was broken.`,
    zh: `${old} 得知了更新的任期，“put lonely”被 leader 的条目覆盖。这次写入从未被确认，所以没有违背任何承诺。`,
  };
}

/** Kill a node, and write three times. Return the leader. */
async function writeWithout(stage, away) {
  await stage.kill(away);
  const leader = await stage.leaderBesides(away);
  for (const value of ["one", "two", "three"]) await stage.put(leader, "count", value);
  return leader;
}

async function* returnsBySnapshot(stage) {
  let leader = await stage.agreedLeader();
  const away = (await stage.look()).nodes.findLast(({ name }) => name !== leader).name;
  await stage.put(leader, KEY, "hello");
  await stage.caughtUp();
  yield {
    en: `Every node has “put ${KEY}” in its log, and has applied it to its store. Next, kill ${away}, and write without it.`,
    zh: `每个节点的日志里都有“put ${KEY}”，并且已经应用到各自的存储。下一步：杀掉 ${away}，然后继续写入。`,
  };
  leader = await writeWithout(stage, away);
  yield {
    en: `${away} has missed three writes. If it returned now, ${leader} would send it these entries. But a log cannot grow forever: by default, a node drops its oldest entries at 512 MiB. Next, make the others compact their logs right now.`,
    zh: `${away} 错过了三次写入。如果它现在回来，${leader} 会把这些条目发给它。但日志不能无限增长：默认超过 512 MiB，节点就会丢弃最旧的条目。下一步：让其他节点立即压缩日志。`,
  };
  leader = await ((await stage.isStopped(away)) ? stage.leaderBesides(away) : writeWithout(stage, away));
  await stage.inject("compact-logs");
  const needed = nodeCalled(away, await stage.look()).last_index + 1;
  const isCompacted = (node) => node.first_index > needed;
  const first = await stage.observed("the compaction", "日志压缩", (frame) => frame.nodes.filter(runs).every(isCompacted) && nodeCalled(leader, frame).first_index);
  yield {
    en: `The hatched entries are gone from the logs, and only their effects remain in the stores. ${away} needs entry ${needed} next, but the log of ${leader} now begins at ${first}. Next, restart ${away}.`,
    zh: `带斜纹的条目已经从日志里删除，只有执行结果留在存储里。${away} 接下来需要条目 ${needed}，但 ${leader} 的日志现在从 ${first} 开始。下一步：重启 ${away}。`,
  };
  await stage.restart(away);
  const { snapshot_index: index } = await stage.observed("the snapshot", "快照", ({ nodes }) => nodes.find((node) => node.name === away && node.snapshot_index >= needed));
  await stage.put(await stage.agreedLeader(), KEY, "hello again");
  await stage.caughtUp();
  const { found } = await stage.get(away, "count", true, "local");
  return {
    en: `The leader has sent ${away} a snapshot instead: its whole store as of entry ${index}. ${away} never got the three entries, yet it reads “${found?.value}” from its own copy of the key “count”. Later writes, such as the last “put ${KEY}”, reach it through the log again.`,
    zh: `leader 改为给 ${away} 发送快照，即截至条目 ${index} 的整个存储。${away} 从未收到那三个条目，却能从本地读到 count 的最新值“${found?.value}”。之后的写入，比如最后一条“put ${KEY}”，又通过日志复制给它。`,
  };
}

async function* replicaFails(stage) {
  const leader = await stage.agreedLeader();
  const followers = (await stage.look()).nodes.filter(({ name, is_voter: isVoter }) => isVoter && name !== leader);
  const replica = followers.at(-1).name;
  const policyIs = (state) => stage.observed(`the ack policy to be ${state}`, "确认策略的状态变化", ({ policy }) => policy?.state === state);
  async function requireAll() {
    const { policy } = await stage.look(); // the user may have set another one
    if (policy?.replicas !== followers.length || policy.on_timeout !== "degrade") await stage.command("temporary-policy", { replicas: followers.length });
  }
  await stage.command("temporary-policy", { replicas: followers.length });
  await policyIs("sync");
  await stage.inject("slow", { node: replica, delay_ms: SLOW_MS });
  await stage.put(leader, KEY, "on every node");
  yield {
    en: `The ack policy now waits for all ${followers.length} followers, and ${replica} is slow. The put's result shows two times: the majority came first, and the acknowledgement waited for ${replica}. Next, kill ${replica}.`,
    zh: `现在半同步策略要等待全部 ${followers.length} 个 follower，而 ${replica} 很慢。写入结果里有两个时间：先达到多数派，等 ${replica} 落盘之后才确认。下一步：杀掉 ${replica}。`,
  };
  await requireAll();
  await stage.kill(replica);
  await stage.put(await stage.leaderBesides(replica), KEY, "on a majority", "degraded");
  await policyIs("degraded");
  yield {
    en: `The policy cannot be met, so it has degraded: a majority is enough, and the client is told so. To see an error instead, set “On timeout” to “fail”, click Set, and put. Next, restart ${replica}.`,
    zh: `策略无法满足，于是降级：多数派落盘即可确认，客户端也会得知已降级。把“超时后”设为“报错”，点击“设置”，再写入，客户端就会收到错误。下一步：重启 ${replica}。`,
  };
  await stage.restart(replica);
  await requireAll();
  await policyIs("sync");
  yield {
    en: `${replica} has caught up, and the policy holds again. Next, restore the earlier settings.`,
    zh: `${replica} 已经追平，策略自动恢复。下一步：恢复原来的设置。`,
  };
  return { en: "The scenario has undone its changes to the ack policy.", zh: "场景对确认策略的修改已经撤销。" };
}

async function* sagaOutlivesNode(stage) {
  await stage.agreedLeader();
  const { gid, executor: first, apples } = await stage.call("saga/begin");
  yield {
    en: `The saga ${gid} takes three of ten apples (step 1), and then six of ten euros (step 2). ${apples} apples are left, but the wallet service is down, so ${first} keeps retrying. The saga's state is in every log. Next, kill the node that executes it.`,
    zh: `saga ${gid} 先从十个苹果里扣三个（第 1 步），再从十欧元里扣六欧元（第 2 步）。苹果还剩 ${apples} 个，但钱包服务宕机了，${first} 在不断重试。saga 的状态保存在每个节点的日志里。下一步：杀掉执行它的节点。`,
  };
  let dead = first;
  if (!(await stage.isStopped(first))) {
    await stage.agreedLeader();
    dead = (await stage.call("saga/state")).executor;
  }
  await stage.kill(dead);
  await stage.leaderBesides(dead);
  yield {
    en: `${dead}, which executed the saga, is dead, and the order is half done. Another node takes over within seconds. The pause between retries doubles with each failure. Next, start the wallet service, and retry at once.`,
    zh: `执行 saga 的 ${dead} 已经宕机，订单只完成了一半。几秒之内会有另一个节点接手。每失败一次，重试间隔就加倍。下一步：启动钱包服务，并立即重试。`,
  };
  const end = await stage.call("saga/finish");
  if (!end.has_succeeded) throw new PageError(`The saga was rolled back or stopped. To see why: ${end.command}`, `saga 已回滚或被停止。查看原因：${end.command}`);
  yield {
    en: `${end.executor} found the saga in the replicated store, and called the wallet. The saga has succeeded: ${end.apples} apples and ${end.euros} euros are left. Next, restart ${dead}.`,
    zh: `${end.executor} 从多副本存储里读到这个 saga，并调用了钱包服务。saga 已成功：还剩 ${end.apples} 个苹果和 ${end.euros} 欧元。下一步：重启 ${dead}。`,
  };
  await stage.restart(dead);
  return { en: `${dead} is back. To see every attempt: ${end.command}`, zh: `${dead} 已恢复。查看每一次调用：${end.command}` };
}

export const SCENARIOS = {
  leader: { title: { en: "The leader dies", zh: "leader 宕机" }, steps: leaderDies },
  minority: { title: { en: "The leader is in the minority", zh: "leader 落入少数派" }, steps: leaderInMinority },
  snapshot: { title: { en: "Catch-up by snapshot", zh: "节点靠快照追平" }, steps: returnsBySnapshot },
  replica: { title: { en: "The semi-sync replica fails", zh: "半同步副本故障" }, steps: replicaFails },
  saga: { title: { en: "A saga outlives its node", zh: "节点宕机，saga 继续" }, steps: sagaOutlivesNode },
};

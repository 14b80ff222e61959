// The consensus page, which visualizes elections and writes, either live or as a step-by-step replay.

import { get, refresh, send, session } from "./api.js";
import { h } from "./dom.js";
import { button, card, picture, table, time } from "./parts.js";
import { msText, stateWord, t } from "./words.js";

const KINDS = ["stands", "votes", "leads", "follows", "write"];
const ROLES = { stands: "candidate", leads: "leader", write: "leader" };
const known = new Map(); // Events are cached here, because a node loses them when it restarts.
let replay = null; // Holds { steps, at } during a replay.

export const title = () => t("Elections and writes", "选举与写入");

export const show = async (_, overview) => [h("h1", title()), await explanation(overview)];

async function explanation({ status, quorum }) {
  if (status.engine === "etcd") {
    return [
      h(
        "p",
        t(
          "This registry stores its log in etcd, which handles leader elections.",
          "此注册中心的日志保存在 etcd 中，选举由 etcd 完成。",
        ),
      ),
    ];
  }
  const { members, events } = await get("consensus");
  const all = remember(events);
  const shown = replay ? replay.steps.slice(0, replay.at + 1) : all;
  const cluster = {
    ...status,
    quorum,
    term: status.engine === "paxos" ? t("ballot", "提案轮次") : t("term", "任期"),
  };
  const voters = members.filter((each) => each.votes);
  const step = replay && shown.at(-1);
  return [
    h(
      "p.soft",
      t(
        `Each of the ${voters.length} members keeps a copy of the registry, and the leader orders all changes. ` +
          `Every decision requires a quorum, which is a majority of the members (${quorum}). Any two quorums overlap, so they cannot make conflicting decisions.`,
        `${voters.length} 个成员各保存一份注册表，由其中的领导者为所有变更排序。` +
          `任何决定都需要多数派（这里是 ${quorum} 个）同意。两个多数派必有共同成员，所以不会做出相反的决定。`,
      ),
    ),
    h(
      "div.columns",
      card(
        replay ? t("Replay", "回放") : t("Live view", "集群实况"),
        ring(replay ? membersAfter(shown, voters) : voters, step, cluster),
        h(
          "p.verdict",
          { "aria-live": "polite" },
          step ? [time(step.time_ms), " ", sentence(step, cluster)] : summary(voters, cluster),
        ),
        controls(all, status.wall_ms),
        session.isDemo && killing(voters),
      ),
      h(
        "div.stack",
        await writeCard(
          shown.findLast((each) => each.kind === "write"),
          cluster,
        ),
        electionCard(shown, cluster),
      ),
    ),
  ];
}

/** Caches new events and returns all events, sorting near-simultaneous ones causally due to clock skew. */
function remember(events) {
  // A pending write that is no longer reported, such as after its leader has died, may be committed by now.
  const reported = new Set(events.map((each) => each.id));
  for (const { id, kind, committed_ms } of known.values())
    if (kind === "write" && committed_ms === undefined && !reported.has(id)) known.delete(id);
  for (const each of events)
    known.set(each.id, { ...each, time_ms: known.get(each.id)?.time_ms ?? each.time_ms });
  const rank = (each) => each.round * 10 + (KINDS.includes(each.kind) ? KINDS.indexOf(each.kind) : 9);
  const all = [...known.values()].sort(
    (a, b) => (Math.abs(a.time_ms - b.time_ms) < 300 && rank(a) - rank(b)) || a.time_ms - b.time_ms,
  );
  for (const each of all.slice(0, -1200)) known.delete(each.id);
  // Hide the brief leaderless state that is part of every election.
  const isInElection = ({ node, time_ms }) =>
    all.some(
      (each) =>
        ["votes", "leads", "follows"].includes(each.kind) &&
        each.node === node &&
        Math.abs(each.time_ms - time_ms) < 500,
    );
  return all.filter((each) => each.kind !== "waits" || !isInElection(each));
}

function sentence({ kind, node, other, round, index, committed_ms }, { term, quorum }) {
  const counts =
    committed_ms === undefined
      ? t("A quorum has not acknowledged it yet.", "尚未得到多数派确认。")
      : t("A quorum has stored it, so it is committed.", "多数派已保存，写入生效。");
  return {
    lost: t(`Node ${node} loses contact with leader ${other}.`, `${node} 发现领导者 ${other} 已失联。`),
    waits: t(`Node ${node} has no leader with a quorum.`, `${node} 没有得到多数派支持的领导者。`),
    stands: t(
      `Node ${node} starts an election in ${term} ${round}, votes for itself and requests votes.`,
      `${node} 开启${term} ${round}，先投自己一票，再向其他成员拉票。`,
    ),
    votes: t(
      `Node ${node} votes for ${other} in ${term} ${round}.`,
      `${node} 在${term} ${round} 投票给 ${other}。`,
    ),
    leads:
      round > 1
        ? t(
            `Node ${node} wins the election with ${quorum} votes and becomes the leader in ${term} ${round}.`,
            `${node} 得到所需的 ${quorum} 票，成为${term} ${round} 的领导者。`,
          )
        : t(`Node ${node} is the first leader of this configuration.`, `${node} 是这组成员的首任领导者。`),
    follows: t(`Node ${node} follows ${other}.`, `${node} 开始跟随 ${other}。`),
    write: t(
      `Node ${node} sends write ${index} to all members. ${counts}`,
      `${node} 把第 ${index} 次写入发给所有成员。${counts}`,
    ),
  }[kind];
}

function summary(members, { quorum }) {
  const leader = members.find((each) => each.role === "leader")?.name;
  const away = members.filter((each) => each.role === "away").map((each) => each.name);
  const spare = members.length - away.length - quorum;
  // The silent members may have failed, or may work on behind a cut in the network.
  const unknown = t(`The state of ${away.join(", ")} is unknown.`, `${away.join(", ")} 的状态未知。`);
  if (spare < 0)
    return t(
      `The members that respond are no quorum, so they can neither elect a leader nor commit a write. ${unknown}`,
      `有响应的成员不构成多数派，既选不出领导者，也无法让写入生效。${unknown}`,
    );
  if (!leader && away.length)
    return t(`No member that responds is the leader yet. ${unknown}`, `有响应的成员中还没有领导者。${unknown}`);
  if (!leader) return t("An election is in progress.", "正在选举。");
  return t(
    `Node ${leader} is the leader and replicates each write. The cluster tolerates ${spare} more node ${spare === 1 ? "failure" : "failures"}.`,
    `${leader} 是领导者，它把每次写入发给其他成员。再有 ${spare + 1} 个成员故障，写入就会停止。`,
  );
}

function membersAfter(events, members) {
  const states = new Map(members.map(({ name }) => [name, { name, role: "follower" }]));
  const set = (name, role, round) => states.has(name) && states.set(name, { name, role, round });
  for (const { kind, node, other, round } of events) {
    const leader = kind === "follows" ? other : ROLES[kind] === "leader" && node;
    for (const each of states.values()) if (leader && each.role === "leader") each.role = "away";
    set(leader, "leader", round);
    set(node, ROLES[kind] ?? "follower", round);
    if (kind === "lost") set(other, "away");
  }
  return [...states.values()];
}

function ring(members, step, { term }) {
  const [radius, size] = [members.length > 1 ? Math.max(130, 24 * members.length) : 0, 46];
  const middle = Math.max(radius, 130) + size + 4;
  const at = new Map(
    members.map(({ name }, n) => {
      const angle = (2 * Math.PI * n) / members.length;
      return [name, [middle + radius * Math.sin(angle), size + 4 + radius * (1 - Math.cos(angle))]];
    }),
  );
  function arrow(from, to, label) {
    if (from === to || !at.has(from) || !at.has(to)) return null;
    const [[x1, y1], [x2, y2]] = [at.get(from), at.get(to)];
    const gap = (size + 5) / Math.hypot(x2 - x1, y2 - y1);
    const point = (share) => `${x1 + (x2 - x1) * share} ${y1 + (y2 - y1) * share}`;
    return [
      h("path.edge.leader", { d: `M${point(gap)}L${point(1 - gap)}` }),
      h("text.note.over", { x: (x1 + x2) / 2, y: (y1 + y2) / 2 - 5 }, label),
    ];
  }
  const toAll = (from, label) =>
    members.filter((each) => each.role !== "away").map((each) => arrow(from, each.name, label));
  let arrows = toAll(members.find((each) => each.role === "leader")?.name, t("writes", "写入"));
  if (step?.kind === "stands") arrows = toAll(step.node, t("vote request", "请投我一票"));
  if (step?.kind === "votes") arrows = arrow(step.node, step.other, t("vote", "同意"));
  const circle = ({ name, role, round }) => {
    const [x, y] = at.get(name);
    return h(
      `g.${role === "follower" ? "soft" : role}`,
      h("circle", { cx: x, cy: y, r: size }),
      h("text", { x, y: y - 10 }, name.length > 10 ? `…${name.slice(-9)}` : name),
      h("text", { x, y: y + 8 }, stateWord(role)),
      h("text.note", { x, y: y + 25 }, round > 0 && `${term} ${round}`),
    );
  };
  return picture(
    2 * middle,
    Math.max(...[...at.values()].map(([, y]) => y)) + size + 4,
    t("The members", "成员"),
    members.map(circle),
    arrows,
  );
}

/** Returns the index of the first event of the latest election. */
function lastElection(events) {
  let at = events.findLastIndex((each) => each.kind === "leads");
  while (at > 0 && !["write", "follows", "leads"].includes(events[at - 1].kind)) at--;
  return Math.max(0, at);
}

function controls(all, nowMs) {
  const go = (at) => {
    const steps = replay?.steps ?? all;
    replay = at === null || !steps.length ? null : { steps, at: Math.min(Math.max(at, 0), steps.length - 1) };
    refresh();
  };
  if (!replay) {
    const minute = all.findLastIndex((each) => each.time_ms < nowMs - 60000) + 1;
    return h(
      "div.row",
      button(t("Replay the last election", "回放最近一次选举"), () => go(lastElection(all))),
      button(t("Replay the last minute", "回放最近一分钟"), () => go(minute)),
    );
  }
  const slider = {
    type: "range",
    max: replay.steps.length - 1,
    value: replay.at,
    oninput: (event) => go(Number(event.target.value)),
  };
  return h(
    "div.row",
    button(t("Next step", "下一步"), () => go(replay.at + 1), "primary"),
    button(t("Back", "上一步"), () => go(replay.at - 1)),
    button(t("Live", "回到实况"), () => go(null)),
    h("label", `${t("Step", "步骤")} ${replay.at + 1} / ${replay.steps.length}`, h("input", slider)),
  );
}

export function killing(members) {
  const isAway = members.some((each) => each.role === "away");
  const kill = (whom, text) => {
    const onclick = () => {
      replay = null;
      send("POST", `demo/kill-${whom}`).then(refresh);
    };
    return h("button.bad", { onclick, "aria-disabled": isAway }, text);
  };
  return [
    h(
      "div.row",
      kill("leader", t("Kill the leader", "终止领导者")),
      kill("majority", t("Kill two of the three nodes", "终止三个中的两个")),
    ),
    h(
      "small",
      t(
        "These buttons kill real demo processes, which restart after ten seconds.",
        "这会真的终止演示中的进程，十秒后它们会自动重启。",
      ),
    ),
  ];
}

async function writeCard(write, cluster) {
  const members = write?.members ?? cluster.members; // The members may have changed since the write.
  const quorum = Math.floor(members.length / 2) + 1;
  const heading = t("When is a write committed?", "写入何时生效？");
  if (!cluster.durable)
    return card(
      heading,
      h(
        "p",
        t(
          "Writes are committed immediately, because this is a single in-memory node.",
          "立即生效：只有这一个节点，数据都在内存中。",
        ),
      ),
    );
  const rule = h(
    "p.soft",
    t(
      `A write, such as a registration, is committed once ${quorum} of the ${members.length} members have stored it on disk. Only then does the client get a response. The members write in parallel, and each bar shows how long a member took.`,
      `一次写入（比如注册）落到 ${members.length} 个成员中 ${quorum} 个的磁盘上才算生效（即“已提交”），这时才会答复请求方。横条越短，该成员越快。`,
    ),
  );
  if (!write)
    return card(heading, rule, h("p", t("The next write will be shown here.", "下一次写入会显示在这里。")));
  const { index, committed_ms, on_disk_ms: disks = {} } = write;
  const [change] = (await get("history", { before: index + 1, limit: 1 })).changes;
  const what =
    change?.revision === index
      ? `${change.instance.id} → ${stateWord(change.event)}`
      : committed_ms === undefined
        ? t("effect unknown", "结果未知")
        : t("no instance changed", "未改动任何实例");
  const percent = (ms) => `${(95 * ms) / Math.max(committed_ms ?? 0, ...Object.values(disks), 0.01)}%`;
  const nodeRow = (name) => {
    if (!Object.hasOwn(disks, name))
      return h(
        committed_ms === undefined ? "div.bad" : "div.soft",
        t(`No acknowledgment from node ${name} was recorded`, `未记录到 ${name} 的确认`),
      );
    const isLate = disks[name] > committed_ms;
    return [
      h(
        "div",
        t(`Stored on node ${name} after `, `${name} 落盘：`),
        msText(disks[name]),
        isLate && t(" (after the commit)", "（无需等待）"),
      ),
      h("div.bar", h(isLate ? "span.soft" : "span.good", { style: `width: ${percent(disks[name])}` })),
    ];
  };
  const order = members.toSorted((a, b) => (disks[a] ?? 1e9) - (disks[b] ?? 1e9));
  const verdict =
    committed_ms === undefined
      ? h(
          "p.warn",
          t(
            "No quorum has acknowledged the write yet. It may still be committed.",
            "尚未得到多数派确认。这次写入仍可能被提交。",
          ),
        )
      : h(
          "p.good",
          h(
            "strong",
            t(
              `✓ Committed after ${msText(committed_ms)}, when ${quorum} of ${members.length} members had stored it.`,
              `✓ ${msText(committed_ms)} 后提交：已有 ${quorum} 个成员落盘。`,
            ),
          ),
        );
  return card(
    heading,
    rule,
    h(
      "p",
      time(write.time_ms),
      t(
        ` Write ${index}, replicated by leader ${write.node}: `,
        ` ${write.node} 发出第 ${index} 次写入：`,
      ),
      h("strong", what),
    ),
    h("div", order.slice(0, quorum).map(nodeRow), verdict, order.slice(quorum).map(nodeRow)),
  );
}

function electionCard(events, cluster) {
  const steps = events
    .slice(lastElection(events))
    .filter((each) => each.kind !== "write")
    .slice(-12);
  return card(
    t("What is an election?", "什么是选举？"),
    h(
      "p.soft",
      t(
        `When the leader fails, a member starts a new ${cluster.term} (a numbered period of leadership) and requests votes. It becomes the leader if a majority votes for it. `,
        `领导者失联后，某个成员会开启新的${cluster.term}（带编号的一届领导期）并请求投票，得到多数票即当选。`,
      ),
      cluster.engine === "paxos"
        ? t(
            "The voters send the new leader any writes that it is missing, so no committed write is lost.",
            "投票者会把它缺少的写入交给它，因此已生效的写入不会丢失。",
          )
        : t(
            "Members only vote for a candidate whose log is at least as up to date as their own, so no committed write is lost.",
            "成员不会投票给数据比自己旧的候选人，因此已生效的写入不会丢失。",
          ),
    ),
    table(
      [t("Time", "时间"), t("Latest election", "最近一次选举")],
      steps.map((each) => [time(each.time_ms), sentence(each, cluster)]),
      t("No node has reported an election.", "没有节点报告过选举。"),
    ),
  );
}

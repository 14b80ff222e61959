// The load balancing page, which explains how a consumer chose the instance for one sampled call.

import { get, inPath, namespace, refresh } from "./api.js";
import { h } from "./dom.js";
import { button, card, choice, instanceLink, table, tile, time } from "./parts.js";
import { msText, t } from "./words.js";

const ALIKE = 2; // The latency ratio that counts as a tie. Must match balance/latency.py.
let held = null; // The displayed call, which stays until the user requests another.

export const title = () => t("Load balancing", "负载均衡");

export async function show(place) {
  const graph = await get("graph", { namespace: namespace() });
  const sizes = new Map(graph.services.map((each) => [each.service, each.instances]));
  const watched = [...new Set(graph.dependencies.filter((each) => each.processes).map((each) => each.service))].sort();
  const service =
    place.service ?? held?.service ?? watched.toSorted((a, b) => sizes.get(b) - sizes.get(a))[0];
  const { calls } = service ? await get(`calls/${inPath(service)}`) : { calls: [] };
  if (held?.service !== service) {
    const call = calls.find((each) => each.choice.chosen);
    held = call && { ...call, service, time_ms: Date.now() - call.age_ms };
  }
  const isEmpty = !held && service && !sizes.get(service) && !(await get(`past/${inPath(service)}`, { health: "any" })).instances.length;
  const next = () => {
    held = null;
    refresh();
  };
  const names = [...new Set([...watched.slice(0, 200), service ?? ""])];
  return [
    h("h1", title()),
    h(
      "p.soft",
      t(
        "The registry only provides the list of instances. Each consumer (a program that calls a service) chooses an instance for every call. While this page is open, consumers report a sample of their calls.",
        "注册中心只提供实例列表，每次调用选哪个实例由消费者自己决定。此页面打开期间，消费者会抽样上报真实的调用。",
      ),
    ),
    h(
      "div.row.filters",
      choice(
        "service",
        t("Calls to", "被调用的服务"),
        names.map((each) => [each, each]),
        service,
      ),
      button(t("Show another call", "换一次调用"), next, "primary"),
    ),
    held
      ? explanation(held)
      : h(
          "p.verdict",
          isEmpty
            ? t(`${service} has no instances to choose from. Check the name.`, `${service} 没有可供选择的实例。请检查名称。`)
            : t("Waiting for a call through Waypost's client or proxy…", "正在等待经过 Waypost 客户端或代理的调用……"),
        ),
  ];
}

const samplingText = (factor) => t("normal", "正常") + (factor === 1 ? "" : ` × ${factor.toFixed(2)}`);

const omissionText = (listed, total) =>
  t(
    `Showing ${listed} of ${total} candidates. The chosen, compared and restricted ones come first.`,
    `共 ${total} 个候选实例，显示其中 ${listed} 个。选中、参与比较和受限的实例排在最前。`,
  );

function explanation({ consumer, service, time_ms, choice: made }) {
  const expected = (each) => msText(each.slowness * made.usual_ms);
  const slowest = Math.max(...made.candidates.map((each) => each.slowness));
  const fate = (each) => {
    if (each.id === made.chosen.id) return h("span.badge.good", t("chosen", "选中"));
    if (!each.share) return h("span.badge.bad", t("excluded", "已排除"));
    return made.compared.some(({ id }) => id === each.id)
      ? h("span.badge.warn", t("sampled, not chosen", "抽中但落选"))
      : t("not sampled", "未抽中");
  };
  const row = (each) => [
    instanceLink({ service, id: each.id }),
    [fate(each), h("small", each.why)],
    each.share > 0 && [
      expected(each),
      h("div.bar", h("span.leader", { style: `width: ${(100 * each.slowness) / slowest}%` })),
    ],
    each.in_flight,
    each.share > 0 && samplingText(each.share * each.load_weight),
  ];
  const drawn = (each) =>
    tile(each.id + t(" expected latency", " 预计耗时"), expected(each), [
      fate(each),
      t(`${each.in_flight} in flight`, `${each.in_flight} 个调用进行中`),
    ]);
  return [
    card(
      [
        time(time_ms),
        t(
          ` ${consumer} called ${service} and chose ${made.chosen.id}`,
          ` ${consumer} 调用 ${service}，选中了 ${made.chosen.id}`,
        ),
      ],
      h("p.verdict", reason(made, expected)),
      h("div.tiles", made.compared.map(drawn)),
    ),
    card(
      t("Candidates", "候选实例"),
      table(
        [
          t("Instance", "实例"),
          t("Outcome", "本次结果"),
          t("Expected latency", "预计耗时"),
          t("Calls in flight", "进行中的调用"),
          t("Sampling rate", "被抽中的频率"),
        ],
        made.candidates.map(row),
      ),
      made.omitted > 0 && h("p.soft", omissionText(made.candidates.length, made.candidates.length + made.omitted)),
      made.policy === "least_response_time" &&
        h(
          "p.soft",
          t(
            "The policy compares two random instances, because always choosing the fastest would send every consumer to the same instance. " +
              "The estimates come from this consumer's own recent calls. Old measurements decay over time, so a slow instance is eventually tried again.",
            "为什么随机抽两个，而不直接选最快的？因为那样所有消费者会一齐涌向同一个实例。" +
              "预计耗时来自该消费者自己最近的调用；被冷落的实例估值会逐渐降低，从而再获得机会。",
          ),
        ),
    ),
  ];
}

function reason({ policy, chosen, compared }, expected) {
  const [won, other] = [chosen.id, compared.find((each) => each.id !== chosen.id)];
  if (policy === "round_robin")
    return t(`The consumer uses round robin, and ${won} was next.`, `它轮流使用各实例，这次轮到 ${won}。`);
  if (policy === "weighted")
    return t(`The consumer uses weighted round robin, and ${won} was next.`, `它按权重轮流使用各实例，这次轮到 ${won}。`);
  if (policy === "affinity" && !compared.length)
    return t(`The consumer uses affinity, and the call's key led to ${won}.`, `它按键选择实例，这次调用的键对应 ${won}。`);
  if (!other)
    return t(
      `The consumer picked ${won} at random, without comparing it to another instance.`,
      `它随机抽中了 ${won}，没有与其他实例比较。`,
    );
  const drew = t(
    `The consumer sampled two usable instances at random, ${won} and ${other.id}. `,
    `它从可用实例中随机抽出 ${won} 和 ${other.id}。`,
  );
  if (Math.max(chosen.slowness / other.slowness, other.slowness / chosen.slowness) > ALIKE) {
    const cost = (each) => (each.in_flight ? `${each.in_flight + 1} × ` : "") + expected(each);
    return (
      drew +
      t(
        `It expected ${won} to respond sooner (${cost(chosen)} versus ${cost(other)}).`,
        `${won} 预计更快应答：${cost(chosen)}，而另一个要 ${cost(other)}。`,
      )
    );
  }
  const alike = t(
    "Latency estimates are rough, so values within a factor of two count as a tie. ",
    "估值并不精确，相差不到一倍即视为相当。",
  );
  const decided =
    chosen.in_flight < other.in_flight
      ? t(`The estimates were tied, and ${won} had fewer calls in flight.`, `两者相当，而 ${won} 进行中的调用更少。`)
      : t(
          "The instances were tied and equally busy, so the first one was chosen.",
          "两者速度相当、同样繁忙，于是选了先抽中的那个。",
        );
  return drew + alike + decided;
}

import Content from "./content";

export const dynamic = "force-dynamic";

// No cache has the item yet, so its prefetch reaches a version.
export default function Home() {
  return <Content title="home" next={`/items/${crypto.randomUUID()}`} />;
}

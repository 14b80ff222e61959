import Content from "../../content";

export const revalidate = 5;

export function generateStaticParams() {
  return [{ id: "tea" }];
}

export default function Item() {
  return <Content title="item" next="/about" />;
}

import Content from "../content";

export default function About() {
  return <Content title="about" next="/items/tea" />;
}

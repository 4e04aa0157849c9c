// Decide the state of each node's port on a link or a segment, from codes and fields only.

const DOWN = ["segment_no_carrier", "segment_no_interface", "interface_down", "interface_missing"];
const NO_HEARTBEAT = "link_unreachable";

/** Return the nodes at fault if these pairs hear no heartbeats. A node in all pairs is the cause. */
function silentNodes(pairs) {
  const nodes = [...new Set(pairs.flat())];
  const common = nodes.filter((node) => pairs.every((pair) => pair.includes(node)));
  return common.length === 1 ? common : nodes;
}

/**
 * Return a function from a node's name to the state of its port on `network`:
 * "up", "down", "silent", "fault" or "unknown". A port is "up" only if there is evidence for it.
 */
export function portStates(network, isSegment, overview, status) {
  const names = ({ segment, link, links = [] } = {}) => [segment, link, ...links];
  const problems = status.problems.filter((row) => names(row.fields).includes(network));
  const scopes = (test) => problems.filter(test).map((row) => row.scope);
  const down = scopes((row) => DOWN.includes(row.code));
  const faulty = scopes((row) => row.code !== NO_HEARTBEAT);
  const pairs = problems.filter((row) => row.code === NO_HEARTBEAT).map((row) => [row.scope, row.fields.peer]);
  const silent = silentNodes(pairs.filter((pair) => !pair.some((node) => down.includes(node))));
  const heard = status.links.filter((row) => row.link === network && row.alive).flatMap((row) => [row.node, row.peer]);
  // A gateway reports a dead segment itself, so its report counts even where no heartbeat passes.
  const reporting = isSegment ? overview.nodes.filter((row) => row.fit !== "-").map((row) => row.node) : [];

  return (node) => {
    if (down.includes(node)) return "down";
    if (silent.includes(node)) return "silent";
    if (faulty.includes(node)) return "fault";
    return heard.includes(node) || reporting.includes(node) ? "up" : "unknown";
  };
}

# An example: replace it with your own cluster.yaml, and put its policy.yaml beside it.
name: lab
nodes:
  gw1:
    id: 1
    segments:
      lan: {device: lan0, addresses: [192.0.2.1/24, "2001:db8:1::1/64"]}
      wan: {device: wan0, addresses: [198.51.100.1/24, "2001:db8:2::1/64"]}
    links:
      sync0: {device: sync0, address: 203.0.113.1/25}
      sync1: {device: sync1, address: 203.0.113.129/25}
  gw2:
    id: 2
    segments:
      lan: {device: lan0, addresses: [192.0.2.2/24, "2001:db8:1::2/64"]}
      wan: {device: wan0, addresses: [198.51.100.2/24, "2001:db8:2::2/64"]}
    links:
      sync0: {device: sync0, address: 203.0.113.2/25}
      sync1: {device: sync1, address: 203.0.113.130/25}
  wit:
    id: 9
    role: witness
    links:
      sync0: {device: sync0, address: 203.0.113.9/25}
      sync1: {device: sync1, address: 203.0.113.137/25}
groups:
  main:
    index: 1
    vrid: 1
    order: [gw1, gw2]
    vips:
      lan: [192.0.2.254, "2001:db8:1::fe"]
      wan: [198.51.100.254, "2001:db8:2::fe"]

# A lab of 2 gateways between routers.
name: lab
nodes:
  gw1:
    id: 1
    segments:
      lan: {device: lan0, addresses: [10.1.1.10/24, "2001:db8:a:1::10/64"]}
      wan: {device: wan0, addresses: [10.2.1.10/24, "2001:db8:b:1::10/64"]}
    links:
      sync0: {device: sync0, address: 10.8.1.10/24}
      sync1: {device: sync1, address: 10.9.1.10/24}
  gw2:
    id: 2
    segments:
      lan: {device: lan0, addresses: [10.1.2.10/24, "2001:db8:a:2::10/64"]}
      wan: {device: wan0, addresses: [10.2.2.10/24, "2001:db8:b:2::10/64"]}
    links:
      sync0: {device: sync0, address: 10.8.2.10/24}
      sync1: {device: sync1, address: 10.9.2.10/24}
  wit:
    id: 9
    role: witness
    links:
      sync0: {device: sync0, address: 10.8.9.10/24}
      sync1: {device: sync1, address: 10.9.9.10/24}
routed:
  segments:
    lan: {networks: [192.0.2.0/24, "2001:db8:1::/64"]}
    wan: {}
  links: [sync0, sync1]
groups:
  main:
    index: 1
    order: [gw1, gw2]
    vips:
      lan: []
      wan: [203.0.113.1, "2001:db8:f::1"]

# A NAT gateway across availability zones (docs/operating/aws.md). Each node has one interface, in a
# public subnet of its own zone. The hosts are in 10.0.128.0/17.
name: vpc
nodes:
  gw1:
    id: 1
    segments:
      lan: {device: ens5, addresses: [10.0.1.10/24, "2001:db8:0:1::10/128"]}
      wan:
        device: ens5
        addresses: [10.0.1.10/24, "2001:db8:0:1::10/128"]
        accept_ra: true
        stands_for: [{address: 10.0.1.20, vip: 203.0.113.1}]
    links:
      sync: {device: ens5, address: 10.0.1.10/24}
  gw2:
    id: 2
    segments:
      lan: {device: ens5, addresses: [10.0.2.10/24, "2001:db8:0:2::10/128"]}
      wan:
        device: ens5
        addresses: [10.0.2.10/24, "2001:db8:0:2::10/128"]
        accept_ra: true
        stands_for: [{address: 10.0.2.20, vip: 203.0.113.1}]
    links:
      sync: {device: ens5, address: 10.0.2.10/24}
  witness:
    id: 3
    role: witness
    links:
      sync: {device: ens5, address: 10.0.3.10/24}
routed:
  segments:
    lan: {networks: [10.0.128.0/17, "2001:db8:0:80::/64"]}
    wan: {}
  links: [sync]
lease: {heartbeat_ms: 200, lease_ms: 1000}
groups:
  main:
    index: 1
    order: [gw1, gw2]
    vips: {lan: [], wan: [203.0.113.1]}
    aws:
      region: eu-central-1
      elastic_ips: [203.0.113.1]
      routes:
        # The table of the hosts' subnets.
        - {table: rtb-0aaaaaaaaaaaaaaaa, to: [0.0.0.0/0, "::/0"], segment: lan}
        # The table of the Internet gateway, for IPv6 on its way back.
        - {table: rtb-0bbbbbbbbbbbbbbbb, to: ["2001:db8:0:80::/64"], segment: wan}

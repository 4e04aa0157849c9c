# Takes the place of a router with eth0 (wan), eth1 (lan), eth2 (dmz), eth3 (isp) and the VIPs.
name: imported
quorum: two-node
nodes:
  gw1:
    id: 1
    segments:
      lan: {device: lan0, addresses: [192.0.2.1/24, "2001:db8:1::1/64"]}
      wan: {device: wan0, addresses: [198.51.100.1/24, "2001:db8:2::1/64"]}
      dmz: {device: dmz0, addresses: [10.3.0.1/24, "2001:db8:3::1/64"]}
      isp: {device: isp0, addresses: [203.0.113.1/24, "2001:db8:4::1/64"]}
    links: {sync: {device: sync0, address: 100.64.0.1/24}}
  gw2:
    id: 2
    segments:
      lan: {device: lan0, addresses: [192.0.2.2/24, "2001:db8:1::2/64"]}
      wan: {device: wan0, addresses: [198.51.100.2/24, "2001:db8:2::2/64"]}
      dmz: {device: dmz0, addresses: [10.3.0.2/24, "2001:db8:3::2/64"]}
      isp: {device: isp0, addresses: [203.0.113.2/24, "2001:db8:4::2/64"]}
    links: {sync: {device: sync0, address: 100.64.0.2/24}}
groups:
  main:
    index: 1
    vrid: 1
    order: [gw1, gw2]
    vips:
      lan: [192.0.2.254, "2001:db8:1::fe"]
      wan: [198.51.100.254, "2001:db8:2::fe"]
      dmz: [10.3.0.254, "2001:db8:3::fe"]
      isp: [203.0.113.254, "2001:db8:4::fe"]
devices:
  vpn: {device: wg0, group: main}
  docker: {device: docker0, group: main}

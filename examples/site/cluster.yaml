# The reference site: two gateways and a witness. This file is the same on all three nodes.
name: office

# The gateways send probes through each other, and so notice a port that drops all frames.

nodes:
  gw1:
    id: 1
    # The gateway's own addresses. The system configures them, and hafw checks them.
    segments:
      lan: {device: lan0, addresses: [192.0.2.1/24, "2001:db8:1::1/64"]}
      guest: {device: guest0, addresses: [10.0.2.1/24, "2001:db8:0:2::1/64"]}
      dmz: {device: dmz0, addresses: [10.0.3.1/24, "2001:db8:0:3::1/64"]}
      wan: {device: wan0, addresses: [198.51.100.1/24, "2001:db8:2::1/64"]}
      wan2: {device: wan1, addresses: [198.18.3.1/24, "2001:db8:3::1/64"]}
    # Two networks for heartbeats and replication, so that one may fail.
    links:
      sync0: {device: sync0, address: 10.99.0.1/24}
      sync1: {device: sync1, address: 10.99.1.1/24}
  gw2:
    id: 2
    segments:
      lan: {device: lan0, addresses: [192.0.2.2/24, "2001:db8:1::2/64"]}
      guest: {device: guest0, addresses: [10.0.2.2/24, "2001:db8:0:2::2/64"]}
      dmz: {device: dmz0, addresses: [10.0.3.2/24, "2001:db8:0:3::2/64"]}
      wan: {device: wan0, addresses: [198.51.100.2/24, "2001:db8:2::2/64"]}
      wan2: {device: wan1, addresses: [198.18.3.2/24, "2001:db8:3::2/64"]}
    links:
      sync0: {device: sync0, address: 10.99.0.2/24}
      sync1: {device: sync1, address: 10.99.1.2/24}
  # The third vote, which prevents a split brain. Any small machine on the links will do.
  wit:
    id: 9
    role: witness
    links:
      sync0: {device: sync0, address: 10.99.0.9/24}
      sync1: {device: sync1, address: 10.99.1.9/24}

# `hafwctl config apply` copies these files to both gateways, and hafw runs the programs.
services:
  dns: {unit: dnsmasq, files: [/etc/dnsmasq.d/site.conf]}
  vpn: {unit: wg-quick@wg0, files: [/etc/wireguard/wg0.conf]}

groups:
  main:
    index: 1
    # No other router on these segments may use this VRID. Ask both providers.
    vrid: 1
    order: [gw1, gw2]
    # Hosts use these addresses as their router. On the uplinks they are the public addresses.
    vips:
      lan: [192.0.2.254, "2001:db8:1::254"]
      guest: [10.0.2.254, "2001:db8:0:2::254"]
      dmz: [10.0.3.254, "2001:db8:0:3::254"]
      wan: [198.51.100.254, "2001:db8:2::254"]
      wan2: [198.18.3.254, "2001:db8:3::254"]
    # Pinging the providers' routers detects an uplink that is dead although it has a carrier.
    upstream:
      wan: {address: 198.51.100.100}
      wan2: {address: 198.18.3.100}

devices:
  # The tunnel to the branch office (wg0.conf). Its packets leave from the VIP.
  branch: {device: wg0, group: main, vip_port: 51820}

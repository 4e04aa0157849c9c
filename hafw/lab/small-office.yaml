# A small office: two ports on each gateway, the witness on the LAN, and one public IPv4 address.
# Each gateway needs a route to 198.51.100.0/24 on wan0.
name: lab
nodes:
  gw1:
    id: 1
    segments:
      lan: {device: lan0, addresses: [192.0.2.1/24, "2001:db8:1::1/64"]}
      wan: {device: wan0, addresses: [10.0.255.1/24, "2001:db8:2::1/64"]}
    links:
      sync0: {device: lan0, address: 192.0.2.1/24}
  gw2:
    id: 2
    segments:
      lan: {device: lan0, addresses: [192.0.2.2/24, "2001:db8:1::2/64"]}
      wan: {device: wan0, addresses: [10.0.255.2/24, "2001:db8:2::2/64"]}
    links:
      sync0: {device: lan0, address: 192.0.2.2/24}
  wit:
    id: 9
    role: witness
    links:
      sync0: {device: lan0, address: 192.0.2.9/24}
groups:
  main:
    index: 1
    vrid: 1
    order: [gw1, gw2]
    vips:
      lan: [192.0.2.254, "2001:db8:1::fe"]
      wan: [198.51.100.254, "2001:db8:2::fe"]

# The lab's usual policy, and port 8081 for the load of the drills.
zones:
  lan: [lan]
  wan: [wan]
rules:
  - {from: lan, to: any, action: accept, comment: the LAN goes anywhere}
  - {from: any, to: self, services: [ping], action: accept, comment: the VIPs answer ping}
nat:
  masquerade:
    - {from: lan, to: wan}
  dnat:
    - on: wan
      protocol: [tcp, udp]
      ports: [8080]
      to: ["192.0.2.20:8080", "[2001:db8:1::20]:8080"]
      comment: the inner server
    - on: wan
      protocol: [tcp, udp]
      ports: [8081]
      to: ["192.0.2.20:8081", "[2001:db8:1::20]:8081"]
      comment: the load
helpers:
  ftp: [21]
  tftp: [69]

# The hosts reach the Internet: IPv4 from the Elastic IP, and IPv6 from their own addresses.
zones:
  lan: [lan]
  wan: [wan]
services:
  dhcp6-client: {udp: [546]}
# An apply refuses a policy that breaks one of these statements.
tests:
  - {from: lan, to: wan, services: [https], expect: accepted}
  - {from: wan, to: self, services: [ssh], expect: refused}
rules:
  - {from: lan, to: wan, action: accept, comment: the hosts reach the Internet}
  - {from: lan, to: self, services: [ssh, ping], action: accept, comment: administration}
  - {from: wan, to: self, source: "fe80::/10", services: [dhcp6-client], action: accept}
nat:
  masquerade:
    - {from: lan, to: wan, source: 10.0.128.0/17}

# The hosts reach the Internet: IPv4 from the Elastic IP, and IPv6 from their own addresses.
zones:
  lan: [lan]
  wan: [wan]
rules:
  - {from: lan, to: wan, action: accept, comment: the hosts reach the Internet}
  - {from: lan, to: self, services: [ssh, ping], action: accept, comment: administration}
nat:
  masquerade:
    - {from: lan, to: wan, source: 10.0.128.0/17}

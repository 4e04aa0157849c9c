# The reference site's firewall. Traffic that no rule accepts is dropped, and replies pass
# automatically. Every rule applies to IPv4 and IPv6.
zones:
  lan: [lan]
  guest: [guest]
  dmz: [dmz]
  # Each uplink has its own zone, because their NAT differs.
  fibre: [wan]
  cable: [wan2]
  branch: [branch]

addresses:
  # Filled at run time: hafwctl set add banned 203.0.113.66 --timeout 1h
  banned: {live: true}

# The LAN can reach the gateways by ssh, whatever the rules say.
ssh_from: [192.0.2.0/24, "2001:db8:1::/64"]

# The first rule that matches decides. Port forwards come after the rules.
rules:
  - {from: [fibre, cable], source: banned, to: [any, self], action: drop, comment: banned sources}

  # Traffic through the gateways.
  - {from: lan, to: [fibre, cable, dmz, branch], action: accept, comment: staff}
  - {from: guest, to: [fibre, cable], action: accept, comment: guests reach only the Internet}
  - {from: dmz, to: [fibre, cable], services: [dns, ntp, http, https], action: accept, comment: updates}
  - {from: branch, to: lan, action: accept, comment: the branch office}

  # Traffic to the gateways.
  - {from: [lan, guest], to: self, services: [dhcp, dns], action: accept, comment: dnsmasq}
  - {from: [fibre, cable], to: self, services: [wireguard], action: accept, comment: the tunnel}
  - {from: any, to: self, services: [ping], action: accept}

# The providers' routers. A reply leaves through the uplink on which its request arrived.
uplinks:
  fibre: {segment: wan, via: [198.51.100.100, "2001:db8:2::100"]}
  cable: {segment: wan2, via: [198.18.3.100, "2001:db8:3::100"]}

marks:
  # With weight 0, cable takes new flows only while fibre is down.
  - {from: [lan, guest, dmz], uplink: {fibre: 1, cable: 0}}

nat:
  masquerade:
    # IPv4 leaves with the VIP of its uplink.
    - {from: [lan, guest, dmz], to: [fibre, cable], source: 0.0.0.0/0}
    # The fibre provider routes 2001:db8::/47 to the VIP, so IPv6 needs no NAT there. The cable
    # provider does not know that prefix.
    - {from: [lan, guest, dmz], to: cable, source: "::/0"}
  dnat:
    # The web server, at the public addresses of both uplinks. `https` has UDP, for HTTP/3.
    - from: [fibre, cable]
      services: https
      to: [10.0.3.10, "2001:db8:0:3::10"]
      comment: web server

# An uplink's MTU may be smaller than that of the LAN. The tunnel is clamped without this key.
clamp_mss: true

# An apply refuses a policy that breaks one of these statements.
tests:
  - {from: [guest, dmz, fibre, cable], to: lan, expect: refused}
  - {from: [guest, fibre, cable], to: self, services: [ssh], expect: refused}
  - {from: [fibre, cable], to: self, tcp: 443, expect: accepted}
  - {from: [lan, guest], to: fibre, services: [https], expect: accepted}

"""The conditions of groups whose routes and Elastic IPs move through the EC2 API."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, NOTE, WARNING, Failover, Follows, Kind, Need

_AWS = "AWS, group {group}: "

POINTS_HERE = Kind("aws_points_here", NOTE, _AWS + "this node ({eni}) is the target of {what}")
POINTS_AWAY = Kind("aws_points_away", NOTE, _AWS + "[{eni}|nothing] is the target of {what}")
NOT_MOVED = Kind(
    "aws_not_moved",
    FAILURE,
    _AWS + "this node is ACTIVE, but is not the target of {what}",
    "hafw keeps trying; look in CloudTrail for another program that changes them",
    follows=[
        Follows(code, node="node", group="group")
        for code in ("aws_denied", "aws_call_fails", "aws_no_interface", "aws_no_secondary")
    ],
    takes=Need.ROUTER,
    failover=Failover.COUNTED,
)
CONTESTED = Kind(
    "aws_contested",
    FAILURE,
    _AWS + "this node does not take back {what}, because its silent peer may be ACTIVE too",
    "repair the link; if the peer is down, on {node}: `systemctl restart hafwd`",
    failover=Failover.COUNTED,
)
DENIED = Kind(
    "aws_denied",
    FAILURE,
    _AWS + "this node lacks the permission ec2:{action}[ for {what}]",
    "allow it in the instance's IAM role, as in examples/aws/iam-policy.json",
    failover=Failover.COUNTED,
)
CALL_FAILS = Kind(
    "aws_call_fails",
    FAILURE,
    _AWS + "{action} fails: {error}",
    "check that {node} has an IAM role, and reaches DNS and the EC2 API from its own address",
    failover=Failover.COUNTED,
)
THROTTLED = Kind(
    "aws_throttled",
    WARNING,
    _AWS + "EC2 throttles {action}, which can delay a takeover",
    "reduce the account's calls to the EC2 API, or ask AWS for a higher limit",
    failover=Failover.UNAFFECTED,
)
NOT_FOUND = Kind(
    "aws_not_found",
    FAILURE,
    _AWS + "there is no {what} in {region}",
    "create the route or allocate the Elastic IP, or correct groups.{group}.aws in cluster.yaml",
    failover=Failover.COUNTED,
)
NO_INTERFACE = Kind(
    "aws_no_interface",
    FAILURE,
    _AWS + "no network interface in {region} has the MAC and an address of {interface}",
    "correct the region, or the device and addresses of {node}, in cluster.yaml",
    failover=Failover.COUNTED,
)
SOURCE_CHECK = Kind(
    "aws_source_check",
    FAILURE,
    "AWS: the source/destination check of {interface} is on, and drops forwarded packets",
    "`aws ec2 modify-network-interface-attribute --region {region} --network-interface-id {eni} "
    "--no-source-dest-check`",
    takes=Need.ROUTER,
    failover=Failover.COUNTED,
)
NO_SECONDARY = Kind(
    "aws_no_secondary",
    FAILURE,
    _AWS + "{address} is not a secondary private address of {interface}",
    "`aws ec2 assign-private-ip-addresses --region {region} --network-interface-id {eni} "
    "--private-ip-addresses {address}`",
    failover=Failover.COUNTED,
)
SECONDARY_IN_USE = Kind(
    "aws_secondary_in_use",
    FAILURE,
    _AWS + "{address} has the public address {what}, which breaks connections at a takeover",
    "disassociate that address, or put another secondary address into stands_for",
    failover=Failover.COUNTED,
)
NO_INTERNET = Kind(
    "aws_no_internet_route",
    FAILURE,
    _AWS + "the subnet of {interface} has no route for {network} to the Internet gateway",
    "associate that subnet with a route table that has this route and is not in aws.routes",
    failover=Failover.COUNTED,
)
SUBNET_UNCHECKED = Kind(
    "aws_subnet_unchecked",
    NOTE,
    _AWS + "without ec2:DescribeRouteTables, the routes of this node's subnet are not checked",
)
TABLE_UNUSED = Kind(
    "aws_table_unused",
    WARNING,
    _AWS + "no traffic uses {what}, because the route table has no association",
    "associate the route table with the hosts' subnets, or with the Internet gateway",
    failover=Failover.UNAFFECTED,
)
UNABLE = Kind(
    "aws_unable", FAILURE, "cannot move the routes and addresses in AWS", failover=Failover.COUNTED
)
"""The reason for a gateway's lower rank while its hafw-awsd does not work."""
NO_BOTOCORE = Kind(
    "aws_no_botocore",
    FAILURE,
    "AWS: botocore is not installed, so this node cannot move routes or Elastic IPs",
    "on {node}: `pip install --require-hashes -r requirements/aws.txt`, with the pip of hafw's "
    "virtual environment",
    failover=Failover.COUNTED,
)
AWSD_CRASHED = Kind(
    "awsd_crashed",
    FAILURE,
    "AWS: hafw-awsd was down: {reason}",
    follows=[Follows("daemon_keeps_exiting", where={"daemon": "awsd"}, node="node")],
    failover=Failover.UNAFFECTED,
)

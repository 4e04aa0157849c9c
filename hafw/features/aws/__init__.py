"""The daemon hafw-awsd, which points routes and Elastic IPs of a VPC at the ACTIVE node.

Only `hafw.features.aws.ec2` imports botocore, and only hafw-awsd imports that module.
"""

"""Cluster membership as hafwd and hafwctl maintain it: keys, voters and automatic moves."""

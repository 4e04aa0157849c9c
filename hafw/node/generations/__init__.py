"""One policy for the cluster, and address lists that change at run time (ADR 0026).

Pure: how a gateway follows what is agreed on (`gateway`), and how that is changed (`changes`).
Shells: between the gateways (`channel`), lists (`live_lists`), the files that operators edit
(`policy_files`), all of it in hafwd (`keeper`), and what hafwctl asks for (`requests`).
"""

"""The transport on Ray: finds machines, asks the autoscaler for more, and starts the actors of replicas and reducers.

`server` is a replica's end of a request, and `ray_private` has all uses of Ray's private parts.

Read `ray_transport` first. This folder may import `zoray`, and all its neighbors but `coordinator`, `guests` and
`fleet`.
"""

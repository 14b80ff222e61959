"""The door for clients of Netflix Eureka: its REST operations, in JSON and in XML.

Reading order: ``door`` (what is served), ``bodies`` (an instance as Eureka's clients send and read
it) and ``catalog_view`` (all of them).
"""

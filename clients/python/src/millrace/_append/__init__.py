"""The path of an append (docs/contributors/design/clients.md#python-and-typescript). Each module uses those below it.

queue        orders the calls of one handle
cache        lends idle writers to handles
recovery     retries the batches of an unknown outcome
writer       numbers the batches of one stream
conditions   validates and encodes the optional fields of a batch
entry        retries and hedges one append or locate
multiplexer  coalesces the attempts of many entries
exchange     sends one request, and distributes its results
"""

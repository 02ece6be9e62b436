import sys

from hypha_cluster import Client

from refunds import Ticket, refund

customer, order, message = sys.argv[1:]
with Client() as client:
    outcome = client.execute(refund, Ticket(customer, order, message), id=f"ticket-{order}")
print(outcome.reply, outcome.payment, sep="\n")

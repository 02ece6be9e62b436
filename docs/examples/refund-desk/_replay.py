from hypha_cluster import Client
from hypha_cluster.testing import Recording, replay

from refunds import refund

with Client() as client:
    print(replay(refund, Recording.fetch(client, "ticket-A17")).status)

from hypha_cluster import Client

with Client(agent="ann") as ann:
    for approval in ann.approvals(workflow="refund"):
        print("approving:", approval.question)
        ann.approve(approval)

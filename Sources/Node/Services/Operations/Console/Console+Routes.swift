import Engine
import Gossip
import JSON
import ServiceKit

extension Console {
    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/cluster/views", "Show how each node sees the others",
            about: """
                The node queries its peers, and waits for them at most 0.7 s. `sees` is null for a node that did not respond.
                Of more than 64 members, it shows some linked peers and those that are not alive.
                """, tag: Tag("Cluster and node", label: "cluster", readsAgent: false),
            needs: [.read(.cluster, "status")],
            traits: RequestTraits(.read, needsState: false)
        ) { (console, _: NoInput, tx) in console.ask(&tx) }
    ]

    struct Views: JSONView {
        struct Node: JSONView {
            let member: Member, view: NodeView?

            private static let state = JSONType.oneOf(MemberState.allCases.map { "\($0)" })
            static let schemaName: String? = "NodeView"
            static let fields: [JSONField<Self>] = [
                .computed("name", \.member.name, .text), .computed("replica", \.member.replica, .replica),
                .computed("url", \.member.url, .optional(.text), "Its address for clients."),
                .computed("state", { "\($0.member.state)" }, state, "Its state as the responding node sees it."),
                .computed("read", \.view?.read, .optional(.count), "How many entries it has read, of all logs."),
                .computed(
                    "sees", { $0.view?.states.map { (key: "\($0.member)" as Name, value: "\($0.state)") } },
                    .optional(.entries(of: state)), "The state of each member as it sees them, by replica."),
            ]
        }

        var name = "", cluster = "", memberCount = 0, nodes: [Node] = []

        static let fields: [JSONField<Self>] = [
            .computed("name", \.name, .text, "The responding node."), .computed("cluster", \.cluster, .text),
            .computed("members", \.memberCount, .count, "How many members there are."),
            .computed("nodes", \.nodes, .record),
        ]
    }
}

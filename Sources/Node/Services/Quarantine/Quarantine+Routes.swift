import CRDT
import Engine
import JSON
import Kit

extension Quarantine {
    private static let tag = Tag("Cluster and node", label: "quarantine", readsAgent: false)
    private static let unknown = "The document is not quarantined."

    struct Case: JSONView {
        let document: Name, nodes: [String]

        static let fields: [JSONField<Self>] = [
            .computed("document", \.document, .anyName),
            .computed("died", \.nodes, .list(of: .text), "The node of each death."),
        ]
    }

    private struct Target: JSONRecord {
        var document: Name = ""

        static let fields: [JSONField<Self>] = [
            .required(
                "document", \.document, .name(bytes: 1...DocumentMap.maximumNameBytes),
                "Its name, as in `execution/monday`.")
        ]
    }

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/quarantine", "List quarantined documents",
            about: "No node decides a document after two nodes, or one node twice, died while deciding it.", tag: tag,
            needs: [.read(.cluster, "quarantine")]
        ) { (_, page: Page<Name>, tx) in
            try page.response(sorting: tx.cluster.quarantined, tx.meter) {
                Case(document: $0, nodes: try deaths(of: $0, tx).map(\.node))
            }
        },
        Route(
            .post, "/api/quarantine/release", "Release a quarantined document", tag: tag,
            needs: [.manage("quarantine")],
            traits: .end, statuses: [204: "Nodes decide it again.", 404: unknown]
        ) { (quarantine, target: Target, tx) in try quarantine.end(target.document, deleting: false, &tx) },
        Route(
            .post, "/api/quarantine/delete", "Delete a quarantined document",
            about: "A node in safe mode deletes any document.", tag: tag, needs: [.manage("quarantine")], traits: .end,
            statuses: [204: "It is deleted.", 404: unknown]
        ) { (quarantine, target: Target, tx) in try quarantine.end(target.document, deleting: true, &tx) },
    ]
}

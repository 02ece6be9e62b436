import CRDT
import Engine
import JSON
import ServiceKit

extension Quarantine {
    private static let tag = Tag("Cluster and node", label: "quarantine", readsAgent: false)
    private static let unknown = "The document is not quarantined."

    struct Case: JSONView {
        let document: Name, nodes: [String]

        static let fields: [JSONField<Self>] = [
            .computed("document", \.document, .anyName),
            .computed("died", \.nodes, .list(of: .text), "The node that crashed, for each crash."),
        ]
    }

    private struct Target: JSONRecord {
        var document: Name = ""

        static let fields: [JSONField<Self>] = [
            .required(
                "document", \.document, .name(bytes: 1...DocumentMap.maximumNameBytes),
                "The document's name, such as `execution/monday`.")
        ]
    }

    package static let routes: [Route<Self>] = [
        Route(
            .get, "/api/quarantine", "List quarantined documents",
            about:
                "A document is quarantined when two nodes, or one node twice, crashed while processing it. Nodes make "
                + "no decisions about it.", tag: tag,
            needs: [.read(.cluster, "quarantine")]
        ) { (_, page: Page<Name>, tx) in
            try page.response(sorting: tx.cluster.quarantined, tx.meter) {
                Case(document: $0, nodes: try deaths(of: $0, tx).map(\.node))
            }
        },
        Route(
            .post, "/api/quarantine/release", "Release a quarantined document", tag: tag,
            needs: [.manage("quarantine")],
            traits: .end, statuses: [204: "Nodes process the document again.", 404: unknown],
            audit: .always("quarantine.released")
        ) { (quarantine, target: Target, tx) in try quarantine.end(target.document, deleting: false, &tx) },
        Route(
            .post, "/api/quarantine/delete", "Delete a quarantined document",
            about: "A node in safe mode can delete any document.", tag: tag, needs: [.manage("quarantine")],
            traits: .end,
            statuses: [204: "The document is deleted.", 404: unknown], audit: .always("quarantine.deleted")
        ) { (quarantine, target: Target, tx) in try quarantine.end(target.document, deleting: true, &tx) },
    ]
}

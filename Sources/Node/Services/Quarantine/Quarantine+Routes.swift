import Engine
import JSON
import Kit

/// An operator's request about quarantined documents.
package enum QuarantineRequest: ServiceRequest {
    /// `GET /api/quarantine`.
    case list
    /// `POST /api/quarantine/release`; the body is `{document}`.
    case release
    /// `POST /api/quarantine/delete`; the body is `{document}`.
    case delete

    package var traits: RequestTraits { self == .list ? .list : .end }
    package var needs: [Need] { self == .list ? [.read(.cluster, "quarantine")] : [.manage("quarantine")] }
}

extension Quarantine {
    private static let tag = Tag(name: "Cluster and node", label: "quarantine", asksWho: false)
    private static let body = Operation.Content(
        schema: .object(
            [.required("document", .text(length: 1...4_096), "Its name, as in `execution/monday`.")], isOpen: false))
    private static let unknown = Operation.Answer.refusal(404, "The document is not quarantined.")

    package static let routes: [Endpoint<QuarantineRequest>] = [
        Endpoint(
            method: .get, path: "/api/quarantine", tag: tag, summary: "List quarantined documents",
            about: "No node decides a document after two nodes, or one node twice, died while deciding it.",
            answers: [
                .ok(
                    "The documents.",
                    .array(
                        .object([
                            .required("document", .text()),
                            .required("died", .array(.text()), "The node of each death."),
                        ])))
            ], make: { _, _, _ in .list }),
        Endpoint(
            method: .post, path: "/api/quarantine/release", tag: tag, summary: "Release a quarantined document",
            body: body, answers: [.noContent("Nodes decide it again."), unknown], make: { _, _, _ in .release }),
        Endpoint(
            method: .post, path: "/api/quarantine/delete", tag: tag, summary: "Delete a quarantined document",
            about: "A node in safe mode deletes any document.", body: body,
            answers: [.noContent("It is deleted."), unknown], make: { _, _, _ in .delete }),
    ]
}

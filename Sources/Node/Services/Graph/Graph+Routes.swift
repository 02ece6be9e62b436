import JSON
import Kit

extension Graph {
    private static let reading = Tag(name: "Graph", label: "nodes", asksWho: false)
    private static let writing = Tag(name: "Graph", label: "nodes_write", asksWho: false)

    private static let id = Operation.Parameter.path("id", .uuid, "The graph node's id.")
    private static let unknown = Operation.Answer.refusal(404, "No such graph node exists here.")

    package static let routes: [Endpoint<GraphRequest>] = [
        Endpoint(
            method: .get, path: "/api/nodes", tag: reading, summary: "The graph's nodes", about: "The newest first.",
            parameters: [.limit(default: Paging.defaultLimit)],
            answers: [.ok("The nodes.", .array(.named("GraphNode")))],
            make: { _, query, _ in .nodes(limit: try query.page().limit) }),
        Endpoint(
            method: .post, path: "/api/nodes", tag: writing, summary: "Make a graph node",
            about: "With an `id` of your own it may be sent again.",
            body: Operation.Content(schema: .named("NewGraphNode")),
            answers: [
                .created("The node.", .named("GraphNode")),
                .ok("It exists already, just like this.", .named("GraphNode")),
                .refusal(409, "It exists with another content, or `ack` asks for more nodes than there are."),
            ],
            make: { _, _, _ in .postNode }),
        Endpoint(
            method: .get, path: "/api/nodes/{id}", tag: reading, summary: "One graph node", parameters: [id],
            answers: [.ok("The node with its edges.", .named("GraphNode")), unknown],
            make: { path, _, _ in .node(id: path["id"] ?? "") }),
        Endpoint(
            method: .patch, path: "/api/nodes/{id}", tag: writing, summary: "Change a graph node",
            about: """
                A merge patch (RFC 7396) of the type and the data: null removes a member, an object is merged into the one \
                that is there. Changes of different members at two sides of a partition both stay.
                """,
            parameters: [id], body: Operation.Content(schema: .named("GraphPatch")),
            answers: [.ok("The node as it is now.", .named("GraphNode")), unknown],
            make: { path, _, _ in .patchNode(id: path["id"] ?? "") }),
        Endpoint(
            method: .delete, path: "/api/nodes/{id}", tag: writing, summary: "Remove a graph node",
            about: "Edges to it stay where they are.", parameters: [id], answers: [.noContent("It is gone."), unknown],
            make: { path, _, _ in .deleteNode(id: path["id"] ?? "") }),
        Endpoint(
            method: .post, path: "/api/nodes/{id}/edges", tag: writing, summary: "Add an edge",
            about: "An edge that exists already is not written again. Its target need not be known here.",
            parameters: [id], body: Operation.Content(schema: .named("Edge")),
            answers: [.created("The node with its edges.", .named("GraphNode")), unknown],
            make: { path, _, _ in .postEdge(node: path["id"] ?? "") }),
        Endpoint(
            method: .delete, path: "/api/nodes/{id}/edges/{target}", tag: writing, summary: "Remove edges",
            about: "Those of one type, or all that lead to the target.",
            parameters: [
                id, .path("target", .uuid, "The node that they lead to."),
                .query("type", .text(), "Only edges of this type."),
            ],
            answers: [.noContent("They are gone."), .refusal(404, "There is no such node or edge here.")],
            make: { path, query, _ in
                .deleteEdges(node: path["id"] ?? "", to: path["target"] ?? "", type: query["type"])
            }),
    ]

    package static let schemas: [NamedSchema] = [
        NamedSchema(
            name: "NewGraphNode",
            schema: .object(
                [
                    .required("type", .name), .maybe("data", .object([]), "At most 4,000 members."),
                    .maybe("id", .uuid, "Your own, else one is made."),
                ], isOpen: false)),
        NamedSchema(
            name: "GraphPatch",
            schema: .object([.maybe("type", .name), .maybe("data", .optional(.object([])))], isOpen: false)),
        NamedSchema(
            name: "GraphNode",
            schema: .object([
                .required("id", .uuid), .required("type", .name), .required("data", .object([])),
                .required("edges", .array(.named("Edge"))),
            ])),
        NamedSchema(name: "Edge", schema: .object([.required("to", .uuid), .required("type", .name)], isOpen: false)),
    ]
}

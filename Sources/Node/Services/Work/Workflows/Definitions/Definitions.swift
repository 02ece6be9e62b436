import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// The stored workflows, with their versions and owners.
package struct Definitions: ~Copyable, Sendable {
    var checks = ReconcileQueue(.workflow)

    private var parsed = ParsedWorkflows()

    /// The workflow name for executions that have none.
    package static let unnamed = LogLine.unnamed

    /// Each owner has a copy of this field (`Ownership`).
    static let current = Stored(.workflow, "current", .text)

    /// When it was last deleted, in milliseconds since the Unix epoch.
    static let deleted = Stored(.workflow, "deleted", JSONType<UInt64>.integer(0...1 << 48))

    /// The definitions, by `VERSION/ID`. Every write that sets `current` stores its definition under a new id, so a
    /// node that concurrently deletes the same version deletes only an older copy.
    static let versions = Table(.workflow, "v", .json)

    /// A version of a workflow, by default the current one.
    mutating func workflow(
        _ name: Name, version: String? = nil, _ tx: borrowing Transaction
    ) throws(NodeError) -> (version: String, Workflow) {
        guard let version = version == nil ? try Self.currentVersion(of: name, tx) : version else {
            throw .notFound(
                "there is no workflow \(name.shown); create it with POST /api/workflows; if it was created at another "
                    + "node, send the Hypha-Clock of that response")
        }
        if let known = parsed["\(name)/\(version)"] { return (version, known) }
        let copy = tx.documents.fields(of: DocumentKind.workflow.name(name), prefix: Self.versions.prefix + version)
            .max { $0.stamp < $1.stamp }
        guard let copy, let value = try Self.versions[Name(copy.name.dropping(bytes: 2))].value(of: name, tx) else {
            throw .notFound("version \(version.shown) of workflow \(name.shown) is not stored at this node")
        }
        return (version, try parsed.parse(value, as: "\(name)/\(version)", of: name, tx.meter))
    }

    static func currentVersion(of name: Name, _ tx: borrowing Transaction) throws(NodeError) -> String? {
        try Ownership(of: .workflow, name, tx)?[current].value(of: name, tx)
    }

    /// Whether the grants for a name apply to the steps of a workflow, even a deleted one.
    static func exists(_ name: Name, _ tx: borrowing Transaction) -> Bool {
        name == unnamed || tx.documents.exists(DocumentKind.workflow.name(name))
    }

    /// The caller who defined the current version of a workflow.
    static func definer(of name: Name, _ tx: borrowing Transaction) throws(NodeError) -> Author {
        try Ownership(of: .workflow, name, tx)?.author ?? Author()
    }

    mutating func definition(of name: Name, _ tx: borrowing Transaction) throws(NodeError) -> NamedDefinition {
        var named = NamedDefinition()
        (named.name, named.definition) = (name, try workflow(name, tx).1.definition)
        return named
    }

    /// A page of the workflows that the caller may read.
    package mutating func list<Item>(
        _ page: Page<Name>, _ tx: borrowing Transaction, as item: (NamedDefinition) -> Item
    ) throws(NodeError) -> Response<[Item]> {
        try page.response(sorting: tx.keys(of: .workflow), tx.meter) { name in
            guard tx.may(.use, .task, name), try Self.currentVersion(of: name, tx) != nil else { return nil }
            do throws(NodeError) { return item(try definition(of: name, tx)) } catch {
                tx.report(error, while: "listing workflow \(name.shown)")
                return nil
            }
        }
    }

    static func version(storedIn field: DocumentMap.Field) -> String {
        String(field.name.dropping(bytes: 2).prefix { $0 != "/" })
    }

    /// Deletes a workflow's name. Its versions stay for the executions that use them, also those that this node has not
    /// read yet.
    mutating func delete(_ name: Name, _ tx: inout Transaction) throws(NodeError) -> HybridTimestamp {
        _ = try workflow(name, tx)
        let owner = try Ownership(of: .workflow, name, tx)
        try owner?.checkMayChange("workflow \(name.shown)", for: name, tx)
        var changes = try Ownership.transfer(.workflow, name, to: nil, fields: [Self.current.name], tx)
        if let owner { changes.append(NameReservation.formerOwner.set(owner.author)) }
        let stamp = try tx.put(DocumentKind.workflow.name(name), changes + [Self.deleted.set(tx.nowMs)])
        tx.audit("workflow.deleted", ["name": .name(name)] as JSONValue)
        return stamp
    }

    /// Names are segments of topics.
    static func check(name: Name) throws(NodeError) {
        guard (1...128).contains(name.text.utf8.count),
            name.text.utf8.allSatisfy({ $0 > 0x20 && $0 < 0x7f && !".*>/".utf8.contains($0) })
        else { throw .invalid(field: "name", "expected up to 128 characters without spaces, . * > and /") }
    }

    /// Whether a definition is the current version of a workflow. Equal version numbers would not prove that.
    mutating func isStored(_ given: Workflow, as name: Name, _ tx: borrowing Transaction) -> Bool {
        (try? workflow(name, tx).1.definition.json.means(given.definition.json)) ?? false
    }

    /// Checks a definition that the caller wants to run under a name, in a request or a fork.
    ///
    /// Workers' grants and budgets go by that name, so this needs the right to define it. Any other caller may only
    /// bring the current version, and the result is then true.
    mutating func runsAsStored(_ given: Workflow, named name: Name, _ tx: borrowing Transaction) throws(NodeError)
        -> Bool
    {
        guard name != Self.unnamed, !tx.caller.isOperator else { return false }
        let owner = try Ownership(of: .workflow, name, tx)
        if owner?.allows(tx.caller, for: name) == false, isStored(given, as: name, tx) { return true }
        try tx.check(.define, .task, name)
        try owner?.checkMayChange("the definition differs from workflow \(name.shown), which", for: name, tx)
        return false
    }

    package struct NamedDefinition: JSONRecord {
        package var name: Name = ""
        var definition = WorkflowDefinition()

        package static let schemaName: String? = "Workflow"
        package static let fields: [JSONField<Self>] = [
            .required("name", \.name, .name, "The workflow's name."), .inline(\.definition),
        ]

        package init() {}
    }

    mutating func noteChange(of name: Name, _ tx: borrowing Transaction) {
        if !tx.documents.exists(DocumentKind.workflow.name(name)) { parsed.remove(name) }
    }

    mutating func forgetAll() { parsed = ParsedWorkflows() }

    /// A definition that a request has brought, and that only its executions store.
    mutating func workflow(brought definition: JSONValue, version: String, _ meter: Meter) throws(NodeError) -> Workflow
    {
        try parsed.parse(definition, as: version, meter)
    }
}

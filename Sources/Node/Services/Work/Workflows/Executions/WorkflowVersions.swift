import Access
import CRDT
import Engine
import Gossip
import JSON
import ServiceKit
import Spending

/// Adds versions to workflows, and deletes those that no execution uses.
package enum WorkflowVersions {
    /// Beyond this number of versions of a workflow, the unused ones are deleted.
    private static let maximumVersions = 100

    /// The most versions of a workflow that some member may not have received yet. These cannot be deleted.
    private static let maximumUnsettledVersions = 1_000

    package static func define(
        _ name: Name, _ definition: WorkflowDefinition, _ executions: inout Executions, _ tx: inout Transaction
    ) throws(NodeError) -> Response<Defined> {
        try Definitions.check(name: name)
        try tx.check(.define, .task, name)
        let workflow = try Workflow(definition)
        let previous = try Ownership(of: .workflow, name, tx)
        // Workers repeat their definition whenever they connect. That must not make them its owner, who answers approvals.
        if let previous, !previous.allows(tx.caller, for: name),
            executions.definitions.isStored(workflow, as: name, tx),
            (try? executions.authors.caller(previous.author, tx)) != nil
        {
            return .ok(
                Defined(name: name, version: workflow.version, message: "Workflow unchanged"), stamp: previous.definedAt
            )
        }
        try previous?.checkMayChange("workflow \(name.shown)", for: name, tx)
        if previous == nil { try NameReservation.checkMayTake(name, tx) }
        try Mandate(callers: [tx.caller]).check(workflow, tx)
        let (document, version) = (DocumentKind.workflow.name(name), workflow.version)
        let known = tx.documents.fields(of: document, prefix: Definitions.versions.prefix)
        let current = try? Definitions.currentVersion(of: name, tx)
        let copies = known.filter { Definitions.version(storedIn: $0) == version }.sorted { $0.stamp < $1.stamp }
        let isNew = current == nil || copies.isEmpty
        let settledMs = tx.cluster.stability.settledMs
        let unsettled = known.count { $0.stamp.milliseconds >= settledMs }
        guard !copies.isEmpty || unsettled < Self.maximumUnsettledVersions else {
            throw NodeError(
                .limitReached,
                "\(unsettled) versions of workflow \(name.shown) may not have reached all members yet; retry later, "
                    + "or remove members that will not return")
        }
        let isCurrent = current == version
        // Versions are not cryptographic hashes, so a request must not replace the definition of a known one.
        let definition = workflow.definition.json
        if let stored = try? executions.definitions.workflow(name, version: version, tx).1,
            !stored.definition.json.means(definition)
        {
            throw .conflict("another definition of \(name.shown) has the version \(version); change the description")
        }
        let owner = Ownership(replacing: previous, for: name, tx)
        var changes = try Ownership.transfer(.workflow, name, to: owner, fields: [Definitions.current.name], tx)
        changes.append(owner[Definitions.current].set(version))
        // Create a deleted workflow again even if its document still exists, because another node may be collecting it.
        if current == nil { changes.append(.create) }
        changes.append(Definitions.versions[Name("\(version)/\(tx.newID().text)")].set(definition))
        let excess = max(0, known.count - copies.count + 1 - Self.maximumVersions)
        let unused = unusedVersions(among: known, settledMs: settledMs, executions).filter {
            Definitions.version(storedIn: $0) != version
        }
        for field in copies + Array(unused.prefix(min(excess, Self.maximumUnsettledVersions))) {
            changes.append(.unset(field: field.name))
        }
        let stamp = try tx.put(document, changes)
        if !isCurrent || previous?.author != owner.author {
            let data: JSONValue = [
                "name": .name(name), "version": .string(version), "previous_version": .optional(current),
            ]
            tx.audit("workflow.set", data)
        }
        return .with(
            Reply(status: isNew ? 201 : 200, stamp: stamp),
            Defined(
                name: name, version: version,
                message: "Workflow \(isNew ? "created" : isCurrent ? "unchanged" : "reverted")"))
    }

    /// The stored versions that no execution at any member uses or can start to use, oldest first.
    ///
    /// Executions start with the current version of their node. Once a later definition is causally stable, no member
    /// has the earlier one as its current version, and this node has all executions that started with it.
    private static func unusedVersions(
        among known: [DocumentMap.Field], settledMs: UInt64, _ executions: borrowing Executions
    ) -> [DocumentMap.Field] {
        // The index is incomplete until the executions have been read.
        guard executions.documents.isIdle,
            let settled = known.map(\.stamp).filter({ $0.milliseconds < settledMs }).max()
        else {
            return []
        }
        let used = executions.index.versions
        let unused = known.filter { $0.stamp < settled && !used.contains(Definitions.version(storedIn: $0)) }
        return unused.sorted { $0.stamp < $1.stamp }
    }

    /// Removes the versions of a deleted workflow, once all members know of the deletion and no execution uses them.
    static func collect(_ name: Name, _ executions: inout Executions, _ tx: inout Transaction) throws(NodeError)
        -> NextCheck
    {
        guard try Definitions.currentVersion(of: name, tx) == nil,
            let deletedMs = try Definitions.deleted.value(of: name, tx)
        else {
            return .onChange
        }
        let (document, pauseMs) = (DocumentKind.workflow.name(name), UInt64(3_600_000))
        if let untilMs = executions.definitions.checks.keptUntilMs(
            name, dueMs: deletedMs + pauseMs, keptMs: pauseMs, tx)
        {
            return NextCheck(atMs: untilMs, isLive: false)
        }
        let used = executions.index.versions
        let versions = tx.documents.fields(of: document, prefix: Definitions.versions.prefix)
        let isUsed = versions.contains { used.contains(Definitions.version(storedIn: $0)) }
        // After a restart, the index is incomplete until the executions have been read.
        if !isUsed, executions.documents.isIdle, tx.coordinates(document) {
            if try NameReservation.callers(of: name, tx).isEmpty {
                _ = try? tx.cluster.forgetFinished(document)
            } else if !versions.isEmpty {
                _ = try? tx.put(document, versions.prefix(Self.maximumVersions).map { .unset(field: $0.name) })
            }
        }
        return NextCheck(atMs: tx.nowMs + pauseMs, isLive: false)
    }

    package struct Defined: JSONView {
        let name: Name
        let version: String, message: String

        package static let schemaName: String? = "DefinedWorkflow"
        package static let fields: [JSONField<Self>] = [
            .computed("name", \.name, .name), .computed("version", \.version, .text),
            .computed("message", \.message, .text),
        ]
    }
}

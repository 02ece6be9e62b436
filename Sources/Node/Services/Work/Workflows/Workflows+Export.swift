import CRDT
import Engine
import JSON
import ServiceKit

extension Workflows {
    package static let exports: [ExportRule] = [
        ExportRule(.workflow) { try decide(workflow: $0, $1, $2) }.preparing { [try Ownership.fixingStamps(in: $0)] },
        ExportRule(.schedule) { document, options, tx in
            try tx.with(Self.self) { try $0.decide(schedule: document, options, $1) }
        }.preparing { try Ownership.all(.schedule, in: $0.stored).isEmpty ? [] : [Ownership.fixingStamps(in: $0)] },
        .omitted(.restore, "an import restores no unfinished work"),
        .omitted(.scheduleHistory, "an imported schedule has not run yet"),
        ExportRule(.execution) { document, _, tx in try tx.with(Self.self) { try $0.decide(execution: document, $1) } }
            .with {
                $0.parent = { document, _ in
                    let terms = try ExecutionStart.ranked(in: document.stored, Meter()).first?.value
                    guard let link = terms.flatMap({ ExecutionIndex.ParentLink($0) }) else { return nil }
                    return link.execution.map(DocumentKind.execution.name) ?? DocumentKind.task.name(link.task)
                }
            },
    ]

    /// Versions are only added, because executions may use any of them.
    private static func decide(
        workflow document: ExportedDocument, _ options: ImportOptions, _ tx: borrowing Transaction
    ) throws -> ImportDecision {
        try Definitions.check(name: document.key)
        let known = Set(
            tx.documents.fields(of: document.name, prefix: Definitions.versions.prefix).map(
                Definitions.version(storedIn:)))
        let missing = Set(
            document.stored.filter {
                $0.name.hasPrefix(Definitions.versions.prefix) && !known.contains(Definitions.version(storedIn: $0))
            }
            .map(\.name))
        for version in try Definitions.versions.entries(in: document.stored) where missing.contains(version.field.name)
        {
            _ = try Workflow(version.value)
        }
        _ = try Definitions.deleted.value(in: document.stored)
        let wanted = try Ownership(among: Ownership.all(.workflow, in: document.stored))?[Definitions.current]
            .value(in: document.stored)
        let existing = try Definitions.currentVersion(of: document.key, tx)
        if wanted == nil || wanted == existing, tx.documents.exists(document.name) {
            return missing.isEmpty
                ? .present
                : .write { tx in
                    try document.filter { missing.contains($0.name) }.write(&tx)
                    try renewCurrentVersion(of: document, &tx)
                }
        }
        return options.decide(exists: existing != nil, isSame: false) { tx in
            // Another node may be collecting the deleted workflow.
            try tx.create(document.name, [], for: document.owner)
            try document.replace(&tx) { $0.hasPrefix(Definitions.versions.prefix) }
        }
    }

    /// Writes the current definition again, because `unusedVersions` relies on it being the latest.
    private static func renewCurrentVersion(of document: ExportedDocument, _ tx: inout Transaction) throws {
        guard let version = try Definitions.currentVersion(of: document.key, tx) else { return }
        for copy in tx.documents.fields(of: document.name, prefix: Definitions.versions.prefix + version) {
            let owner = Owner(tx.documents.owner(of: copy.name, in: document.name))
            try tx.put(document.name, [.set(field: copy.name, value: copy.value)], for: owner)
        }
    }

    /// A schedule is written paused. Its clock starts when it is resumed, so no run is repeated or made up.
    private mutating func decide(
        schedule document: ExportedDocument, _ options: ImportOptions, _ tx: borrowing Transaction
    ) throws -> ImportDecision {
        let (name, fields) = (document.key, document.stored)
        try Definitions.check(name: name)
        guard let owner = try Ownership(among: Ownership.all(.schedule, in: fields)),
            let plan = try owner[Schedules.plan].value(in: fields),
            var pauseField = document.contents.first(where: { $0.name == owner[Schedules.plan].name })
        else { throw NodeError.invalid("the schedule has no owner or plan; export it again") }
        let old = try Schedules.findSchedule(name, tx)
        let pauses = [old?.pause, try owner[Schedules.paused].value(in: fields)]
        let pause: Pause = pauses.contains(.byManager) ? .byManager : .byOwner
        (pauseField.name, pauseField.value) = (owner[Schedules.paused].name, JSONValue.string(pause.rawValue).encoded())
        let isStopped = try owner[Schedules.stopped].value(in: fields) != nil
        let isSame = old?.json == plan.json
        if old == nil, !isStopped, try Definitions.currentVersion(of: plan.workflow, tx) == nil {
            return .omitted(reason: "its workflow is missing; import workflow/\(plan.workflow) too")
        }
        // Deleting a workflow stops its schedules, so they can be resumed once it is brought back.
        let isRevived = isSame && old?.stopped != nil && !isStopped && old?.author == owner.author
        return options.decide(exists: old != nil && !isRevived, isSame: isSame) { tx in
            let removals = try Ownership.transfer(.schedule, name, to: nil, fields: Schedules.ownedFields, tx)
            if old == nil { try tx.create(document.name, [], for: document.owner) }
            var schedule = document.filter { !$0.name.hasPrefix(Schedules.ran.prefix) && $0.name != pauseField.name }
            schedule.contents.append(pauseField)
            let changes = removals + schedule.contents.map { .set(field: $0.name, value: $0.value) }
            _ = try Schedules.change(name, from: old, old == nil ? .created : .changed, changes, &tx)
            // This charges the fields to their owners.
            try schedule.write(&tx)
        }
    }

    private mutating func decide(execution document: ExportedDocument, _ tx: borrowing Transaction) throws
        -> ImportDecision
    {
        guard !tx.documents.exists(document.name) else { return try .existingWork(document, tx) }
        let (id, fields) = (document.key, document.stored)
        var starts: [ExecutionStart] = []
        for start in try ExecutionStart.ranked(in: fields, tx.meter) {
            let (terms, stored) = (start.value, DocumentKind.workflow.name(start.value.workflow))
            if terms.definition == nil,
                tx.documents.fields(of: stored, prefix: Definitions.versions.prefix + terms.version).isEmpty
            {
                return .omitted(reason: "version \(terms.version) of its workflow is missing; import \(stored) too")
            }
            starts.append(
                ExecutionStart(
                    key: start.key, terms: terms, workflow: try executions.definitions.workflow(of: terms, tx)))
        }
        guard !starts.isEmpty, let created = fields.map(\.stamp).min() else {
            throw NodeError.invalid("the execution has no terms; export it again")
        }
        let execution = try Execution(id, starts: starts, created: created, fields, tx.meter)
        guard execution.isAtRest else { return .unfinished }
        let write: ImportDecision.Write = { tx in
            // It exists if the import has staged the fields of a large item.
            if !tx.documents.exists(document.name) { try document.write(keepingTimes: true, &tx) }
        }
        // After its retention, only a parent that awaits its outcome keeps it from being deleted.
        let isRetained = (execution.end?.atMs ?? 0) > tx.nowMs + 3_600_000 - min(tx.nowMs, tx.settings.keepFinishedMs)
        return isRetained ? .writeSeparately(write) : .write(write)
    }
}

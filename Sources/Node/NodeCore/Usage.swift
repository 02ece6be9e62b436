import Engine
import JSON
import ServiceKit

/// The measurements outside a core, which the server attaches to `GET /api/usage`.
package struct HostUsage: Sendable {
    /// The size of the core's write-ahead log and snapshots.
    let storeBytes: Int
    /// The totals of each tenant; empty in a tenant's own core.
    let tenants: [String: UsageReport.Amount]

    package init(storeBytes: Int, tenants: [String: UsageReport.Amount]) {
        (self.storeBytes, self.tenants) = (storeBytes, tenants)
    }
}

extension NodeCore {
    private struct UsageQuery: JSONRecord {
        var owner: Name?, largest = 100
        static let fields: [JSONField<Self>] = [
            .field("owner", \.owner, .optional(.name), "List only this owner."),
            .field("largest", \.largest, .integer(1...1_000), "How many owners to list."),
        ]
    }

    /// A kind, an owner or a tenant.
    private struct UsageRow: JSONView {
        let name: Name, amount: UsageReport.Amount

        static let fields: [JSONField<Self>] = [
            .computed("name", \.name, .anyName), .computed("count", \.amount.count, .count, "The number of items."),
            .computed("memory_bytes", \.amount.memoryBytes, .count),
            .computed("disk_bytes", \.amount.diskBytes, .count),
        ]

        /// Orders rows by size, largest first.
        static func isOrdered(_ a: Self, _ b: Self) -> Bool {
            (b.amount.memoryBytes + b.amount.diskBytes, a.name) < (a.amount.memoryBytes + a.amount.diskBytes, b.name)
        }

        static func rows(_ amounts: [String: UsageReport.Amount]) -> [Self] {
            amounts.map { Self(name: Name($0.key), amount: $0.value) }.sorted(by: isOrdered)
        }
    }

    private struct OwnerUsage: JSONView {
        let total: UsageRow, kinds: [UsageRow]

        static let fields: [JSONField<Self>] = [
            .inline(computed: \.total), .computed("kinds", \.kinds, .list(of: .record)),
        ]
    }

    private struct LimitUsage: JSONView {
        let level: Level

        static let fields: [JSONField<Self>] = [
            .computed("name", \.level.name, .text), .computed("used", \.level.used, .count),
            .computed("limit", \.level.limit, .count), .computed("remedy", \.level.remedy, .text, "How to make room."),
        ]
    }

    private struct NodeUsage: JSONView {
        let node: String, kinds: [UsageRow], owners: [OwnerUsage], ownerCount: Int, tenants: [UsageRow]
        let limits: [LimitUsage]

        static let schemaName: String? = "NodeUsage"
        static let fields: [JSONField<Self>] = [
            .computed("node", \.node, .text),
            .computed(
                "memory_bytes", { $0.kinds.reduce(0) { $0 + $1.amount.memoryBytes } }, .count, "The sum of `kinds`."),
            .computed("disk_bytes", { $0.kinds.reduce(0) { $0 + $1.amount.diskBytes } }, .count, "The sum of `kinds`."),
            .computed("kinds", \.kinds, .list(of: .record), "All owners together, without tenants; largest first."),
            .computed("owners", \.owners, .list(of: .record), "Largest first."),
            .computed("owner_count", \.ownerCount, .count, "The number of owners, including those not listed."),
            .computed("tenants", \.tenants, .list(of: .record), "Shown only to the cluster's operators."),
            .computed("limits", \.limits, .list(of: .record)),
        ]
    }

    static var usageRoute: Entry {
        route(
            .get, "/api/usage", "Get the use of memory and disk, by kind and by owner",
            about:
                "The figures are those of this node. To see other owners than itself, a caller needs `read cluster usage`.",
            label: "cluster", needs: [.read(.cluster, "status")]
        ) {
            $0.attachment = HostUsage.self
        } _: { (core, query: UsageQuery, request, _) -> Response<NodeUsage> in
            let (caller, host) = (core.engine.kernel.currentRequest.caller, request.attachment as? HostUsage)
            if let owner = query.owner, owner != caller.owner.name {
                try core.engine.kernel.check([.read(.cluster, "usage")])
            }
            let only = caller.may(.read, .cluster, "usage") ? query.owner : caller.owner.name
            let report = UsageReport(core.engine, storeBytes: host?.storeBytes ?? 0)
            let amounts = report.amounts
            let owners = amounts.filter { only == nil || $0.key == only }
                .map { UsageRow(name: $0.key, amount: $0.value.values.reduce(UsageReport.Amount(), +)) }
                .sorted(by: UsageRow.isOrdered).prefix(query.largest)
            return .ok(
                NodeUsage(
                    node: core.engine.kernel.settings.name,
                    kinds: UsageRow.rows(report.kinds),
                    owners: owners.map { OwnerUsage(total: $0, kinds: UsageRow.rows(amounts[$0.name] ?? [:])) },
                    ownerCount: amounts.count,
                    tenants: caller.isOperator && caller.isAuthenticated ? UsageRow.rows(host?.tenants ?? [:]) : [],
                    limits: core.services.levels(core.engine).map { LimitUsage(level: $0) }))
        }
    }
}

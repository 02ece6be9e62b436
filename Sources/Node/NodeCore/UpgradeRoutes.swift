import CRDT
import Engine
import Gossip
import JSON
import ServiceKit

extension NodeCore {
    private struct UpgradeStatus: JSONView {
        let upgrade: Upgrade, version: ClusterVersion

        init(_ cluster: Cluster) { (upgrade, version) = (cluster.upgrade, cluster.version) }

        static let schemaName: String? = "Upgrade"
        static let fields: [JSONField<Self>] = [
            .computed(
                "state", \.upgrade.state, .choice,
                "`waiting` until all members run the new release, and then `ready`. Nodes can go back only in these two."
            ),
            .computed(
                "cluster_version", { Int($0.version.active) }, .count,
                "The version of the formats that this node writes."),
            .computed("target_version", { Int($0.upgrade.target) }, .count, "The cluster version after the upgrade."),
            .computed(
                "waiting_for", { $0.upgrade.awaited.map(\.name).sorted() }, .list(of: .text),
                "The members that are unreachable, run an earlier release, or have yet to follow."),
        ]
    }

    static var upgradeRoutes: [Entry] {
        let show = route(
            .get, "/api/cluster/upgrade", "Show the state of an upgrade", label: "cluster",
            needs: [.read(.cluster, "status")]
        ) { (core, _: NoInput, _, _) in .ok(UpgradeStatus(core.engine.kernel.cluster)) }
        let finish = route(
            .post, "/api/cluster/upgrade", "Finish an upgrade",
            about: """
                Moves the cluster to the formats of the release that all members run. No node can go back to the earlier \
                release afterwards. The members complete this by themselves, and the request is safe to repeat.
                """, label: "cluster", needs: [.manage("members")],
            statuses: [
                200: "The upgrade is `finishing` or `finished`.", 401: forOperator, 403: "The request is for a tenant.",
                409: "A member is unreachable, or runs an earlier release.",
            ], audit: .byHandler(["cluster.upgraded"])
        ) { (core, _: NoInput, _, reaction) -> Response<UpgradeStatus> in
            if try UpgradeCommand.finish(&core.engine.kernel, &reaction) {
                let version = core.engine.kernel.cluster.version.required
                try core.audit("cluster.upgraded", "\(version)", &reaction)
            }
            return .ok(UpgradeStatus(core.engine.kernel.cluster))
        }
        return [show, finish]
    }
}

import Transport
import CLISupport
import Commands
import Engine
import Gossip
import JSON

/// The settings of a node. `flags` describes each of them; an empty text means that the flag was not given.
struct ServeCommand: Command, Equatable {
    var name = ""
    var http = [HostPort(host: "127.0.0.1", port: 5000)]
    var nats: [HostPort] = []
    var channels: [HostPort] = []
    var gossip = HostPort(host: "127.0.0.1", port: 7946)
    var advertise: HostPort?
    /// The address advertised to clients, such as that of a proxy; empty for the first of `http`.
    var publicURL = ""
    var otlpEndpoint = ""
    var host: [String] = []
    var origin: [String] = []
    var isInsecure = false
    /// A secure cluster on a LAN: peers from the whole network may connect, and must have the cluster's key, which the
    /// first node generates.
    var lan = false
    var keyFile = ""
    /// Drop the stored keys for the given one, although no peer has accepted it.
    var replacesKeys = false
    /// Also accept peers without a key, during a rolling restart that introduces one.
    var isKeyOptional = false
    var discovers = false
    /// The role of unauthenticated clients. Nil allows everything from this machine and nothing from others.
    var anonymous: AnonymousRole?
    var isSafeMode = false
    var networkAnonymous: AnonymousRole?
    var tlsCertificate = ""
    var tlsKey = ""
    var clientAuthorities = ""
    var webTokens = WebTokens.Settings()
    var join: [HostPort] = []
    var profile = Profile.lan
    var config = ""
    var data = ""
    var isInMemory = false
    var startsAfresh = false
    var acceptsLoss = false
    var cluster = "hypha"
    var clusterSize = 1
    var decay = 0.95
    var maxSkewMs: UInt64 = 2_000
    var logBytes = 1 << 30
    var historyBytes: Int?
    var blobSize = BlobSettings().maximumBytes
    var blobBytes: Int?
    var blobGraceMs = BlobSettings().graceMs
    var logEvents = 1 << 40
    var documentsBytes = 1 << 30
    var limits: [LimitSetting] = []
    var logAgeMs: UInt64 = 10 * 365 * 86_400_000
    var forgetAfterMs: UInt64 = 72 * 3_600_000
    var keepFinishedMs: UInt64 = 30 * 86_400_000
    var mailboxSize = 1_000
    var mailboxHistory = 10_000
    var clockWaitMs: UInt64 = 2_000
    var ackTimeoutMs: UInt64 = 5_000
    var logFile = ""
    var logFormat = Log.Format.text
    var logLevel = LogLevel.info
    /// Read commands from standard input, and exit when it closes. `hypha cluster` starts nodes like this, so that none
    /// outlives it, and prefixes their log lines with their names.
    var obeysStdin = false
    var testEcho = false
    var testsNextVersion = false

    static let page = HelpPage(
        name: "serve", summary: "Run one node.",
        detail: """
            Flags override environment variables, which override the --config file, which overrides the defaults.
            A config file has lines like `join = 10.0.0.5:7946`: the names of the flags without the leading dashes.
            The default data directory is below $XDG_STATE_HOME/hypha, and depends on the working folder, --gossip and
            --cluster-size. A node that only joins others on this machine stays in memory unless it has --data.
            Port 0 lets the system choose. On SIGTERM the node leaves the cluster gracefully and exits with 0. On SIGHUP
            it reloads the config file and reopens the log file.
            """,
        examples: [
            ("serve", "one node, for this machine only"),
            (
                "serve --http 127.0.0.1:5001 --gossip 127.0.0.1:7947 --join 127.0.0.1:7946",
                "a second node on the same machine"
            ),
            ("serve --data data/node-1", "with a directory of your choice"),
            ("serve --lan --data ~/hypha", "the first node on a LAN"),
        ])

    static let profiles: [(String, Profile)] = [("lan", .lan), ("fast", .fast)]

    static var flags: [Flag<Self>] {
        [
            .value("name", "NAME", \.name, "Display name of the node", default: "this host's name", Read.name),
            .list("http", "HOST:PORT", \.http, "Listen address for clients", default: "127.0.0.1:5000", Read.hostPort),
            .list("nats", "HOST:PORT", \.nats, "Listen address for NATS clients, usually port 4222", Read.hostPort),
            .list(
                "channels", "HOST:PORT", \.channels, "Listen address for Aethermind's dashboard",
                Read.hostPort),
            .value(
                "gossip", "HOST:PORT", \.gossip, "Listen address for peers, UDP and TCP", default: "127.0.0.1:7946",
                Read.hostPort),
            .value(
                "advertise", "HOST:PORT", \.advertise, "Address advertised to peers",
                default: "the address a peer sees",
                Read.reachableHostPort),
            .value(
                "public-url", "URL", \.publicURL, "URL advertised to clients", default: "that of --http",
                Read.url),
            .value("otlp-endpoint", "URL", \.otlpEndpoint, "OpenTelemetry collector for traces, over HTTP", Read.url),
            .list("host", "NAME,…", \.host, "Additional host names that clients may use", Read.hostName),
            .list("origin", "URL,…", \.origin, "Web origins that may use this node", Read.url),
            .toggle("insecure", \.isInsecure, "Accept other machines without authentication or TLS"),
            .toggle("lan", \.lan, "Listen on the network, secured by the cluster key"),
            .value("key-file", "FILE", \.keyFile, "File with the cluster key; or use HYPHA_KEY or --data", Read.text),
            .toggle(
                "replace-keys", \.replacesKeys, "Replace the stored keys by the given key at once", variable: false),
            .toggle("key-optional", \.isKeyOptional, "Also accept peers without a key, while adding one"),
            .value(
                "anonymous", "ROLE", \.anonymous, "Local role without a token",
                default: "operator; with a key, none",
                Read.choice(AnonymousRole.allCases.map { ($0.rawValue, $0) })),
            .value(
                "network-anonymous", "ROLE", \.networkAnonymous, "Role of remote clients without a token",
                default: "none",
                Read.choice([AnonymousRole.agent, .reader, .none].map { ($0.rawValue, $0) })),
            .value(
                "tls-cert", "FILE", \.tlsCertificate, "TLS certificate for remote clients, as PEM", Read.text),
            .value("tls-key", "FILE", \.tlsKey, "Private key of --tls-cert, as PEM", Read.text),
            .value(
                "client-ca", "FILE", \.clientAuthorities, "Additional CAs for client certificates, as PEM", Read.text),
            .value(
                "jwks", "FILE", \.webTokens.file, "Key set (RFC 7517) for verifying JSON Web Tokens", Read.text),
            .value("jwt-issuer", "TEXT", \.webTokens.issuer, "Required `iss` claim of JSON Web Tokens", Read.text),
            .value("jwt-audience", "TEXT", \.webTokens.audience, "Required `aud` claim of JSON Web Tokens", Read.text),
            .toggle("discover", \.discovers, "Find peers by multicast; implied by --lan"),
            .list("join", "HOST[:PORT],…", \.join, "Gossip addresses of the cluster to join", Read.peer),
            .value(
                "profile", "lan|fast", \.profile, "Failure detection timing; fast is ten times faster", default: "lan",
                Read.choice(profiles)),
            .value("config", "FILE", \.config, "Settings as `key = value` lines, # for comments", Read.text),
            .value(
                "data", "DIR", \.data, "Data directory", default: "below $XDG_STATE_HOME/hypha",
                Read.text),
            .toggle("memory", \.isInMemory, "Keep the data only in memory, and lose it at the exit"),
            .toggle("fresh", \.startsAfresh, "Delete the default data directory first", variable: false),
            .toggle(
                "accept-loss", \.acceptsLoss, "Start with damaged data that no peer can repair", variable: false),
            .toggle("safe-mode", \.isSafeMode, "Make no decisions, so a harmful document can be deleted"),
            .value(
                "cluster", "NAME", \.cluster, "Cluster name; peers with another name are refused", default: "hypha",
                Read.name),
            .count(
                "cluster-size", \.clusterSize, "Minimum cluster size, for founding and majorities", 1...128),
            .value(
                "decay", "FACTOR", \.decay, "Signal decay factor per minute; same on all nodes", default: "0.95",
                Read.decimal("a number above 0 and at most 0.995") { $0 > 0 && $0 <= 0.995 }),
            .value(
                "max-skew", "DURATION", \.maxSkewMs, "Maximum tolerated clock skew of a peer", default: "2s",
                Read.duration(10...3_600_000)),
            .value(
                "log-bytes", "SIZE", \.logBytes, "Memory for new events, and as much for pending ones",
                default: "1GiB", Read.size(1 << 20...1 << 40)),
            .value(
                "history-bytes", "SIZE", \.historyBytes, "Disk space for older events; 0 for none",
                default: "half the disk", Read.size(0...1 << 52)),
            .value(
                "blob-size", "SIZE", \.blobSize, "Maximum size of one blob", default: "1GiB",
                Read.size(1 << 10...BlobHeader.maximumSize)),
            .value(
                "blob-bytes", "SIZE", \.blobBytes, "Disk space for all blobs", default: "a quarter of the disk",
                Read.size(1 << 20...1 << 52)),
            .value(
                "blob-grace", "DURATION", \.blobGraceMs, "How long an upload is kept without a reference",
                default: "1h",
                Read.duration(1_000...30 * 86_400_000)),
            .value(
                "log-events", "COUNT", \.logEvents, "Maximum number of log entries in memory",
                default: "no limit",
                Read.integer(1_000...1 << 40)),
            .value(
                "documents-bytes", "SIZE", \.documentsBytes, "Memory for documents and signals",
                default: "1GiB", Read.size(1 << 20...1 << 40)),
            .list(
                "limit", "NAME=COUNT,…", \.limits, "Maximum number of chats, tasks or other items", LimitSetting.init),
            .value(
                "log-age", "DURATION", \.logAgeMs, "How long events stay in memory", default: "no limit",
                Read.duration(60_000...10 * 365 * 86_400_000)),
            .value(
                "forget-after", "DURATION", \.forgetAfterMs, "How long data is kept for a dead durable member",
                default: "72h", Read.duration(24 * 3_600_000...365 * 86_400_000)),
            .value(
                "keep-finished", "DURATION", \.keepFinishedMs, "How long finished tasks and executions are kept",
                default: "30d", Read.duration(1_000...10 * 365 * 86_400_000)),
            .count(
                "mailbox-size", \.mailboxSize, "Maximum number of messages in one mailbox", NodeSettings.mailboxSizes),
            .count(
                "mailbox-history", \.mailboxHistory, "How many direct messages /api/bus/history shows",
                NodeSettings.mailboxHistories),
            .value(
                "clock-wait", "DURATION", \.clockWaitMs, "How long a request waits for its Hypha-Clock",
                default: "2s", Read.duration(0...60_000)),
            .value(
                "ack-timeout", "DURATION", \.ackTimeoutMs,
                "How long a request waits for other nodes", default: "5s",
                Read.duration(0...60_000)),
            .value(
                "log-file", "FILE", \.logFile, "Append log lines to this file", default: "standard error", Read.text),
            .value(
                "log-format", "text|json", \.logFormat, "Log format", default: "text",
                Read.choice(Log.formats)),
            .value(
                "log-level", "LEVEL", \.logLevel, "debug, info, warning or error", default: "info",
                Read.choice(Log.levels)),
            .toggle(
                "obey-stdin", \.obeysStdin, "Read commands from standard input; exit when it closes", hidden: true,
                variable: false),
            .toggle(
                "test-next-version", \.testsNextVersion, "Claim the next cluster version, for tests", hidden: true,
                variable: false),
            .toggle("test-echo", \.testEcho, "Serve /ws/echo, for tests", hidden: true, variable: false),
        ]
    }

    var supportedVersions: Versions {
        Frame.protocols.lowerBound...Frame.protocols.upperBound + (testsNextVersion ? 1 : 0)
    }

    var clientAddresses: [HostPort] { http + nats + channels }

    /// A node founds a cluster without being asked only if nothing in its settings involves another machine.
    var founding: Founding { !lan && ([gossip] + join).allSatisfy(\.isLoopback) ? .local : .onRequest }

    /// A node that joins others on this machine is usually an experiment. With a directory, it would stay a voter for good.
    var hasDirectory: Bool { !data.isEmpty || !isInMemory && (join.isEmpty || founding != .local) }

    var replication: Replication.Settings {
        Replication.Settings(
            retention: ReplicatedLog.Retention(bytes: logBytes, entries: logEvents, ageMs: logAgeMs),
            maxSkewMs: maxSkewMs)
    }

    func check() throws(UsageError) {
        if let twice = http.indices.first(where: { http[$0].port != 0 && http[..<$0].contains(http[$0]) }) {
            throw Self.usageError("--http: \(http[twice]) is given twice")
        }
        if gossip.port != 0, http.contains(gossip) {
            throw Self.usageError("--http and --gossip are both \(gossip); give each its own port")
        }
        if tlsCertificate.isEmpty != tlsKey.isEmpty {
            throw Self.usageError("--tls-cert and --tls-key must be given together")
        }
        if webTokens.file.isEmpty, webTokens != Self().webTokens {
            throw Self.usageError("--jwt-issuer and --jwt-audience apply to the tokens of --jwks; name that file")
        }
        if let conflict = StateDirectory.conflict(
            data: data, isInMemory: isInMemory || !hasDirectory, startsAfresh: startsAfresh)
        {
            throw Self.usageError(conflict)
        }
        if lan, !hasDirectory {
            throw Self.usageError("--lan keeps the cluster's key in the data directory; leave out --memory")
        }
        if historyBytes ?? 0 > 0, !hasDirectory {
            throw Self.usageError(
                "--history-bytes applies to a data directory; leave out --memory, or name one with --data")
        }
        if acceptsLoss, !hasDirectory {
            throw Self.usageError("--accept-loss applies to a damaged data directory; name it with --data")
        }
    }

    /// Refuses a non-loopback client address if the node has no way to offer TLS, unless `--insecure` is set.
    func checkClients(haveKey: Bool) throws(UsageError) {
        if !clientAuthorities.isEmpty, !haveKey, tlsKey.isEmpty {
            throw Self.usageError("--client-ca needs TLS; add --tls-cert and --tls-key, or --key-file")
        }
        guard !haveKey, !isInsecure, tlsKey.isEmpty, let exposed = clientAddresses.first(where: { !$0.isLoopback })
        else { return }
        throw Self.usageError(
            "\(exposed) can be reached from other machines, so clients need TLS, and the node needs a cluster key to "
                + "create a certificate. Start with --lan, or create a key (hypha key new) and name its file with "
                + "--key-file, or provide a certificate (--tls-cert, --tls-key), or add --insecure on a trusted "
                + "network")
    }

    /// The roles of clients without a token. By default they have no rights in a cluster with a key. Without one, local
    /// clients are operators, and `--insecure` alone extends that to the network.
    func anonymousRoles(haveKey: Bool) -> (local: AnonymousRole, network: AnonymousRole) {
        let standard: AnonymousRole = haveKey ? .none : .operator
        return (anonymous ?? standard, networkAnonymous ?? (isInsecure && anonymous == nil ? standard : .none))
    }

    /// Refuses a peer port that would let any host on the network join without a key.
    func checkPeers(haveKey: Bool) throws(UsageError) {
        if isKeyOptional, !haveKey { throw Self.usageError("--key-optional introduces a key; name it with --key-file") }
        if !haveKey, !isInsecure, !gossip.isLoopback {
            throw Self.usageError(
                "\(gossip) can be reached from other machines, and without a key any of them could join the cluster. "
                    + "Start with --lan, or create a key (hypha key new) and name its file with --key-file, or add "
                    + "--insecure on a trusted network")
        }
        guard discovers else { return }
        if !haveKey {
            throw Self.usageError(
                "--discover needs a cluster key; start with --lan, or create a key with `hypha key new`")
        }
        if gossip.host != "0.0.0.0" {
            throw Self.usageError(
                "--discover needs --gossip 0.0.0.0:\(gossip.port): other addresses do not receive multicast")
        }
    }

    static func read(_ arguments: [String], _ process: ProcessEnvironment) throws(UsageError) -> Self {
        var command: Self = try reader(arguments, process).settings()
        if command.lan {
            if command.gossip == Self().gossip { command.gossip = HostPort(host: "0.0.0.0", port: command.gossip.port) }
            command.discovers = command.gossip.host == "0.0.0.0"
        }
        if command.name.isEmpty { command.name = process.hostName }
        return command
    }

    /// The flag values from all sources.
    static func reader(_ arguments: [String], _ process: ProcessEnvironment) throws(UsageError) -> ArgumentReader {
        var reader = try ArgumentReader(for: Self.self, arguments, environment: process.environment)
        guard let config = reader.text(of: "config") else { return reader }
        let text: String
        do { text = try process.text(of: config.text) } catch { throw usageError("\(config.origin): \(error)") }
        try reader.read(file: text, path: config.text)
        return reader
    }

    /// Flags whose new values take effect without a restart.
    static let changeable = [
        "join", "host", "origin", "cluster-size", "clock-wait", "ack-timeout", "log-level", "log-file", "key-optional",
        "jwks", "jwt-issuer", "jwt-audience", "tls-cert", "tls-key", "client-ca",
    ]

    /// Checks the arguments that `hypha cluster` passes on to each node, so that a mistake is reported at once.
    static func check(_ cluster: ClusterCommand) throws(UsageError) {
        let reader = try ArgumentReader(for: Self.self, cluster.serveArguments, environment: [:])
        for name in ["name", "http", "gossip", "advertise", "join", "profile", "data", "memory", "fresh", "obey-stdin"]
        where reader.text(of: name) != nil {
            throw ClusterCommand.usageError("--\(name) after '--' is set by hypha cluster for each node")
        }
        let _: Self = try reader.settings()
    }

    func run() throws {
        handleSignalsDuringStart()
        let log = Log(
            name: obeysStdin && logFormat == .text ? nil : name, format: logFormat, minimum: logLevel)
        if let exposureWarning { log(.warning, exposureWarning) }
        var options = self
        if data.isEmpty, hasDirectory {
            let directory = try StateDirectory(of: "serve", gossip: gossip.description, nodes: clusterSize)
            if startsAfresh { try directory.delete() }
            options.data = directory.path
        }
        throw ExitCode(try serve(options, log: log))
    }

    /// The warning about `--insecure` if other machines can reach the node.
    var exposureWarning: String? {
        let exposed = (clientAddresses + [gossip]).filter { !$0.isLoopback }
        guard isInsecure, !exposed.isEmpty else { return nil }
        let list = exposed.map(\.description).joined(separator: " and ")
        return "--insecure: listening on \(list), beyond this machine; clients use no TLS, and without a cluster key "
            + "any client that reaches it can read and write everything"
    }
}

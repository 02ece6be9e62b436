import Transport
import CLISupport
import Commands
@testable import Engine
import Gossip
import Testing

@testable import Server

/// Reads the settings. `files` are texts by their paths.
private func parse(
    _ arguments: [String], _ environment: [String: String] = [:], files: [String: String] = [:]
) throws(UsageError) -> ServeCommand {
    var process = ProcessEnvironment()
    (process.environment, process.hostName) = (environment, "host")
    process.readFile = { (path) throws(Problem) in
        guard let text = files[path] else { throw Problem("no such file or directory") }
        return text
    }
    return try ServeCommand.read(arguments, process)
}

/// The message of the usage error; nil if there is none.
private func refusal(
    _ arguments: [String], _ environment: [String: String] = [:], files: [String: String] = [:]
) -> String? {
    do throws(UsageError) {
        _ = try parse(arguments, environment, files: files)
        return nil
    } catch {
        return error.message
    }
}

@Suite("hypha serve: flags, variables, config files")
struct ServeCommandTests {
    @Test("Without arguments, every setting has its default, and the name is that of the host")
    func defaults() throws {
        var expected = ServeCommand()
        expected.name = "host"
        #expect(try parse([]) == expected)
        #expect(expected.http == [HostPort(host: "127.0.0.1", port: 5000)])
        #expect(expected.data.isEmpty && expected.gossip == HostPort(host: "127.0.0.1", port: 7946))
        #expect(expected.profile == .lan)
        #expect(expected.maxSkewMs == 2_000 && expected.logBytes == 1 << 30 && expected.decay == 0.95)
    }

    /// One row for every flag: a value, and how it changes the defaults.
    static let rows: [(flag: String, text: String, change: @Sendable (inout ServeCommand) -> Void)] = [
        ("name", "ada", { $0.name = "ada" }),
        ("http", "[::1]:80", { $0.http = [HostPort(host: "::1", port: 80)] }),
        (
            "http", "127.0.0.1:1,localhost:2",
            { $0.http = [HostPort(host: "127.0.0.1", port: 1), HostPort(host: "localhost", port: 2)] }
        ),
        ("nats", "127.0.0.1:4222", { $0.nats = [HostPort(host: "127.0.0.1", port: 4222)] }),
        ("channels", "127.0.0.1:3001", { $0.channels = [HostPort(host: "127.0.0.1", port: 3001)] }),
        ("gossip", "127.0.0.7:0", { $0.gossip = HostPort(host: "127.0.0.7", port: 0) }),
        ("public-url", "https://hypha.example/", { $0.publicURL = "https://hypha.example" }),
        ("otlp-endpoint", "http://localhost:4318", { $0.otlpEndpoint = "http://localhost:4318" }),
        ("host", "Node-1.lan,b", { $0.host = ["node-1.lan", "b"] }),
        ("origin", "http://a:1, https://b", { $0.origin = ["http://a:1", "https://b"] }),
        ("documents-bytes", "2GiB", { $0.documentsBytes = 2 << 30 }),
        ("limit", "chats=20", { $0.limits = [try? LimitSetting("chats=20")].compactMap(\.self) }),
        ("log-file", "node.log", { $0.logFile = "node.log" }),
        ("advertise", "node-1.lan:7946", { $0.advertise = HostPort(host: "node-1.lan", port: 7946) }),
        (
            "join", "a:1, b_c:2",
            { $0.join = [HostPort(host: "a", port: 1), HostPort(host: "b_c", port: 2)] }
        ),
        ("join", "a", { $0.join = [HostPort(host: "a", port: 7946)] }),
        ("anonymous", "reader", { $0.anonymous = .reader }),
        ("network-anonymous", "reader", { $0.networkAnonymous = .reader }),
        ("jwks", "keys.json", { $0.webTokens.file = "keys.json" }),
        ("jwt-issuer", "us", { $0.webTokens.issuer = "us" }),
        ("jwt-audience", "hypha", { $0.webTokens.audience = "hypha" }),
        ("key-file", "cluster.key", { $0.keyFile = "cluster.key" }),
        ("profile", "fast", { $0.profile = .fast }),
        ("cluster", "blue", { $0.cluster = "blue" }), ("cluster-size", "5", { $0.clusterSize = 5 }),
        ("ack-timeout", "250ms", { $0.ackTimeoutMs = 250 }), ("ack-timeout", "0ms", { $0.ackTimeoutMs = 0 }),
        ("decay", "0.995", { $0.decay = 0.995 }),
        ("max-skew", "1500ms", { $0.maxSkewMs = 1_500 }), ("clock-wait", "250ms", { $0.clockWaitMs = 250 }),
        ("clock-wait", "0ms", { $0.clockWaitMs = 0 }),
        ("data", "data/node 1", { $0.data = "data/node 1" }),
        ("log-bytes", "64MiB", { $0.logBytes = 64 << 20 }),
        ("history-bytes", "2GiB", { $0.historyBytes = 2 << 30 }),
        ("blob-size", "2MiB", { $0.blobSize = 2_097_152 }),
        ("blob-bytes", "3MiB", { $0.blobBytes = 3_145_728 }),
        ("blob-grace", "5s", { $0.blobGraceMs = 5_000 }),
        ("log-events", "50000", { $0.logEvents = 50_000 }),
        ("log-age", "36h", { $0.logAgeMs = 36 * 3_600_000 }),
        ("mailbox-size", "50", { $0.mailboxSize = 50 }), ("mailbox-history", "500", { $0.mailboxHistory = 500 }),
        ("forget-after", "30h", { $0.forgetAfterMs = 30 * 3_600_000 }),
        ("keep-finished", "2d", { $0.keepFinishedMs = 2 * 86_400_000 }),
        ("log-format", "json", { $0.logFormat = .json }),
        ("log-level", "debug", { $0.logLevel = .debug }),
    ]

    @Test("A node has a data directory, unless it is told otherwise or only joins others on its machine")
    func directory() throws {
        let rows = [
            ("", true), ("--lan", true), ("--insecure --join 10.0.0.5", true), ("--join 127.0.0.1 --data d", true),
            ("--memory", false), ("--join 127.0.0.1", false),
        ]
        for (flags, expected) in rows {
            #expect(try parse(flags.split(separator: " ").map(String.init)).hasDirectory == expected, "\(flags)")
        }
        #expect(refusal(["--memory", "--data", "d"])?.contains("exclude each other") == true)
        #expect(refusal(["--fresh", "--data", "d"])?.contains("delete d yourself") == true)
        #expect(refusal(["--fresh", "--join", "127.0.0.1"])?.contains("uses none") == true)
    }

    @Test("Every flag also works with =, as a variable and as a line of a file")
    func everyFlag() throws {
        let tested = Set(Self.rows.map(\.flag)).union([
            "config", "accept-loss", "replace-keys", "insecure", "lan", "key-optional", "discover", "obey-stdin",
            "test-echo", "test-next-version",
            "tls-cert", "tls-key", "client-ca", "safe-mode", "memory", "fresh",
        ])
        #expect(tested == Set(ServeCommand.flags.map(\.row.name)), "a flag without a row here")
        for row in Self.rows {
            // These flags are refused without their counterparts.
            let counterparts = [
                "jwt-issuer": "jwks", "jwt-audience": "jwks", "history-bytes": "data",
            ]
            let other = Self.rows.first { $0.flag == counterparts[row.flag] }
            let base = other.map { ["--\($0.flag)", $0.text] } ?? []
            var expected = ServeCommand()
            expected.name = "host"
            other?.change(&expected)
            row.change(&expected)
            let variable = "HYPHA_" + row.flag.uppercased().replacing("-", with: "_")
            #expect(try parse(base + ["--\(row.flag)", row.text]) == expected, "--\(row.flag) \(row.text)")
            #expect(try parse(base + ["--\(row.flag)=\(row.text)"]) == expected, "--\(row.flag)=\(row.text)")
            #expect(try parse(base, [variable: row.text]) == expected, "\(variable)=\(row.text)")
            expected.config = "f"
            let file = "# \(row.flag)\n\n  \(row.flag) = \(row.text)   # why\r\n"
            #expect(try parse(base + ["--config", "f"], files: ["f": file]) == expected, "\(file)")
        }
    }

    @Test("Replication gets the limits of the logs; by default no entry is dropped for its age or number")
    func retention() throws {
        let given = try parse(["--log-bytes", "64MiB", "--log-events", "5000", "--log-age", "2m", "--max-skew", "3s"])
        #expect(given.replication.retention == .init(bytes: 64 << 20, entries: 5_000, ageMs: 120_000))
        #expect(given.replication.maxSkewMs == 3_000)
        let none = try parse([]).replication.retention
        #expect(none.bytes == 1 << 30)
        #expect(none.entries >= 1 << 40 && none.ageMs >= 10 * 365 * 86_400_000)
    }

    @Test(
        "Flags override variables, these override the file, and that overrides defaults; lists are replaced"
    )
    func precedence() throws {
        let files = ["f": "name = file\nprofile = fast\njoin = f:1\njoin = g:2\n"]
        let environment = ["HYPHA_NAME": "variable", "HYPHA_PROFILE": "", "HYPHA_CONFIG": "f"]
        let options = try parse(
            ["--join", "a:1", "--join", "b:2", "--name", "flag"], environment, files: files)
        #expect(options.name == "flag")
        #expect(options.join.map(\.host) == ["a", "b"])
        #expect(options.profile == .fast, "an empty variable is not set")
        let weaker = try parse([], environment, files: files)
        #expect(weaker.name == "variable")
        #expect(weaker.join.map(\.host) == ["f", "g"])
    }

    @Test("--obey-stdin is a flag only: no variable or file can set it")
    func lifeline() throws {
        #expect(try parse(["--obey-stdin"]).obeysStdin)
        #expect(try parse(["--test-echo"]).testEcho)
        #expect(try !parse([]).testEcho)
        #expect(try parse([], ["HYPHA_OBEY_STDIN": "true"]).obeysStdin == false)
        #expect(refusal(["--config", "f"], files: ["f": "obey-stdin = true"])?.contains("unknown key") == true)
    }

    @Test("--lan opens only the peer port, and needs a directory for the key")
    func lan() throws {
        let options = try parse(["--lan", "--data", "d"])
        #expect(options.gossip == HostPort(host: "0.0.0.0", port: 7946) && options.discovers)
        #expect(options.http == ServeCommand().http)
        let chosen = HostPort(host: "10.0.0.1", port: 7)
        #expect(try parse(["--lan", "--data", "d", "--gossip", "10.0.0.1:7"]).gossip == chosen)
        #expect(refusal(["--lan", "--memory"])?.contains("leave out --memory") == true)
    }

    @Test("A peer port that other machines can reach needs a key or --insecure")
    func exposedPeers() throws {
        func refusal(_ arguments: [String], haveKey: Bool) throws -> String? {
            let options = try parse(arguments)
            do throws(UsageError) { try options.checkPeers(haveKey: haveKey) } catch { return error.message }
            return nil
        }
        let exposed = ["--gossip", "10.0.0.1:7946"]
        #expect(try refusal(exposed, haveKey: false)?.contains("hypha key new") == true)
        #expect(try refusal(exposed, haveKey: true) == nil)
        #expect(try refusal(exposed + ["--insecure"], haveKey: false) == nil)
        #expect(try refusal([], haveKey: false) == nil)
        #expect(try refusal(["--discover"], haveKey: false)?.contains("--discover") == true)
    }

    @Test("--accept-loss is for one start with a directory: no variable or file can set it")
    func acceptLoss() throws {
        #expect(try parse(["--data", "d", "--accept-loss"]).acceptsLoss)
        #expect(
            refusal(["--accept-loss", "--memory"])
                == "--accept-loss applies to a damaged data directory; name it with --data")
        #expect(try parse(["--data", "d"], ["HYPHA_ACCEPT_LOSS": "true"]).acceptsLoss == false)
        #expect(refusal(["--config", "f"], files: ["f": "accept-loss = true"])?.contains("unknown key") == true)
    }

    /// Invalid settings, each with its complete error message.
    static let refusals: [(arguments: [String], environment: [String: String], file: String, message: String)] = [
        (["--htpp", "x"], [:], "", "--htpp is not a flag of hypha serve; did you mean --http?"),
        (["-join", "x"], [:], "", "-join is not a flag of hypha serve; did you mean --join?"),
        (["--log", "x"], [:], "", "--log is not a flag of hypha serve; did you mean --log-bytes?"),
        (
            ["--exit"], [:], "",
            "--exit is not a flag of hypha serve; the flags are --name --http --nats --channels --gossip --advertise --public-url --otlp-endpoint --host --origin --insecure --lan --key-file --replace-keys --key-optional --anonymous --network-anonymous --tls-cert --tls-key --client-ca --jwks --jwt-issuer --jwt-audience --discover --join --profile --config --data --memory --fresh --accept-loss --safe-mode --cluster --cluster-size --decay --max-skew --log-bytes --history-bytes --blob-size --blob-bytes --blob-grace --log-events --documents-bytes --limit --log-age --forget-after --keep-finished --mailbox-size --mailbox-history --clock-wait --ack-timeout --log-file --log-format --log-level"
        ),
        (["now"], [:], "", "unexpected argument 'now'; every setting is a flag, for example --name NAME"),
        (["--", "x"], [:], "", "unexpected arguments after '--': x"),
        (["--name"], [:], "", "--name needs a value: --name NAME"),
        (["--name", "--http", "x"], [:], "", "--name needs a value: --name NAME"),
        (["--name", "a b"], [:], "", "--name: expected a name of 1 to 64 bytes without spaces, not 'a b'"),
        (
            ["--http", "5000"], [:], "",
            "--http: expected HOST:PORT, for example 127.0.0.1:5000 or [::1]:5000, not '5000'"
        ),
        (["--http", "a:1,a:1"], [:], "", "--http: a:1 is given twice"),
        (
            ["--http", "a:1", "--gossip", "a:1"], [:], "",
            "--http and --gossip are both a:1; give each its own port"
        ),
        (
            ["--join", "a:0"], [:], "",
            "--join: expected HOST:PORT, for example 127.0.0.1:5000 or [::1]:5000 with a port above 0, not 'a:0'"
        ),
        (
            ["--join", "a:1,,b:1"], [:], "",
            "--join: expected HOST:PORT, for example 127.0.0.1:5000 or [::1]:5000 with a port above 0, not 'a:1,,b:1'"
        ),
        ([], ["HYPHA_PROFILE": "fats"], "", "HYPHA_PROFILE: expected lan or fast, not 'fats'; did you mean 'fast'?"),
        (["--decay", "1"], [:], "", "--decay: expected a number above 0 and at most 0.995, not '1'"),
        (["--decay", "nan"], [:], "", "--decay: expected a number above 0 and at most 0.995, not 'nan'"),
        (
            ["--max-skew", "2"], [:], "",
            "--max-skew: expected a duration with its unit, such as 500ms, 2s, 1.5m or 1h, not '2'"
        ),
        (["--max-skew", "2h"], [:], "", "--max-skew: expected 10ms to 1h, not '2h'"),
        ([], ["HYPHA_CLOCK_WAIT": "2m"], "", "HYPHA_CLOCK_WAIT: expected 0ms to 1m, not '2m'"),
        (
            ["--log-bytes", "1GiG"], [:], "",
            "--log-bytes: expected a size such as 512MiB, 1GiB, 100MB or a number of bytes, not '1GiG'"
        ),
        (["--log-bytes", "1"], [:], "", "--log-bytes: expected 1MiB to 1TiB, not '1'"),
        (
            ["--log-events", "999"], [:], "",
            "--log-events: expected a whole number from 1000 to 1099511627776, not '999'"
        ),
        (
            ["--log-events", "1e6"], [:], "",
            "--log-events: expected a whole number from 1000 to 1099511627776, not '1e6'"
        ),
        (["--log-age", "59s"], [:], "", "--log-age: expected 1m to 87600h, not '59s'"),
        (
            ["--log-age", "7"], [:], "",
            "--log-age: expected a duration with its unit, such as 500ms, 2s, 1.5m or 1h, not '7'"
        ),
        (["--forget-after", "23h"], [:], "", "--forget-after: expected 24h to 8760h, not '23h'"),
        ([], ["HYPHA_FORGET_AFTER": "0s"], "", "HYPHA_FORGET_AFTER: expected 24h to 8760h, not '0s'"),
        (
            ["--clock-wait", "-1s"], [:], "",
            "--clock-wait: expected a duration with its unit, such as 500ms, 2s, 1.5m or 1h, not '-1s'"
        ),
        (
            ["--log-level", "warn"], [:], "",
            "--log-level: expected debug, info, warning or error, not 'warn'; did you mean 'warning'?"
        ),
        (["--config", "gone"], [:], "", "--config: cannot read gone: no such file or directory"),
        ([], ["HYPHA_CONFIG": "gone"], "", "HYPHA_CONFIG: cannot read gone: no such file or directory"),
        (["--config", "f"], [:], "\nname\n", "f:2: expected 'key = value', not 'name'"),
        (["--config", "f"], [:], "nmae = x", "f:1: unknown key 'nmae'; did you mean 'name'?"),
        (
            ["--config", "f"], [:], "config = g",
            "f:1: unknown key 'config'; the keys are name, http, nats, channels, gossip, advertise, public-url, otlp-endpoint, host, origin, insecure, lan, key-file, key-optional, anonymous, network-anonymous, tls-cert, tls-key, client-ca, jwks, jwt-issuer, jwt-audience, discover, join, profile, data, memory, safe-mode, cluster, cluster-size, decay, max-skew, log-bytes, history-bytes, blob-size, blob-bytes, blob-grace, log-events, documents-bytes, limit, log-age, forget-after, keep-finished, mailbox-size, mailbox-history, clock-wait, ack-timeout, log-file, log-format, log-level"
        ),
        (
            ["--config", "f"], [:], "# a\ndecay = much",
            "f:2: decay: expected a number above 0 and at most 0.995, not 'much'"
        ),
        (["--config", "f"], [:], "name = a\nname = b", "f:2: 'name' was already set in line 1"),
    ]

    @Test(
        "An error message gives the location, the expected value and a likely correction",
        arguments: refusals.indices)
    func mistakes(_ index: Int) {
        let row = Self.refusals[index]
        #expect(refusal(row.arguments, row.environment, files: ["f": row.file]) == row.message)
    }

    @Test("There is a warning for addresses that other machines can reach")
    func warnings() throws {
        #expect(try parse([]).exposureWarning == nil)
        #expect(try parse(["--http", "localhost:1,[::1]:2,127.9.9.9:3"]).exposureWarning == nil)
        for exposed in ["0.0.0.0:5000", "10.0.0.1:5000", "[::]:5000", "127.evil.org:1"] {
            let warning = try #require(try parse(["--http", exposed, "--insecure"]).exposureWarning)
            #expect(warning.hasPrefix("--insecure: listening on \(exposed), beyond this machine;"))
        }
        #expect(try parse(["--gossip", "10.0.0.1:7946", "--insecure"]).exposureWarning != nil)
    }
}

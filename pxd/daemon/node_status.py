"""Assembles the status of the cluster from the parts of a daemon."""

from typing import NamedTuple

import trio

import pxd
from pxd.admin.operations.leave import GracefulShutdown
from pxd.admin.operations.model_settings import SettingsManager
from pxd.admin.status.event_log import EventLog
from pxd.admin.status.former_members import with_former_members
from pxd.admin.status.hints import explain_rejection, get_connection_hints, with_other_protocols
from pxd.admin.status.view import (
    failed_switch_view,
    model_views,
    node_views,
    unplanned_views,
    with_offline_reasons,
)
from pxd.api_types.status import ClusterStatus
from pxd.p2p.gossip import Gossip
from pxd.p2p.libp2p_network import Libp2pNetwork
from pxd.serving.cluster_state.view import Cluster
from pxd.serving.model_manager.manager import ModelManager
from pxd.serving.model_manager.offline import lost_models, offline_models
from pxd.serving.model_manager.shared_loads import find_load
from pxd.serving.model_state.context_watcher import ContextWatcher
from pxd.serving.requests.find_model import default_name
from pxd.serving.requests.model_loader import ModelLoader
from pxd.store.pull_status import download_views, pull_views
from pxd.store.stored import stored_models
from pxd.views.events import select_recent_events


class StatusSources(NamedTuple):
    network: Libp2pNetwork
    gossip: Gossip
    cluster: Cluster
    models: ModelManager
    loader: ModelLoader
    model_settings: SettingsManager
    events: EventLog
    context_watcher: ContextWatcher
    shutdown: GracefulShutdown
    started_at: float

    def build_status(self, http_url: str, names: dict[str, str]) -> ClusterStatus:
        peers = self.network.peers()
        now = trio.current_time()
        uptime = now - self.started_at
        plan = self.cluster.plan
        nodes = node_views(
            self.gossip.members,
            now,
            plan=plan,
            own_id=self.network.peer_id,
            routes={peer: self.network.route_of(peer) for peer in peers},
            refused="" if peers else explain_rejection(self.network.refusals(), self.cluster.now()),
        )
        has_banned_all = bool(self.cluster.banned) and len(nodes) == 1 and not self.cluster.absent
        live = self.cluster.live_records()
        models = model_views(
            plan,
            self.cluster.members,
            self.models.tokenizers.optional_capabilities,
            self.context_watcher.peak_contexts,
            self.cluster.model_uses(),
            now,
        )
        store = self.models.store
        table = self.cluster.model_settings
        default = default_name(self.cluster)
        loads = {name: find_load(self.cluster, name) for name in table.sources}
        pulled = pull_views(self.cluster, store)
        status = ClusterStatus(
            self_id=self.network.peer_id,
            leader=self.gossip.leader,
            term=self.gossip.term,
            epoch=str(plan.epoch) if plan else None,
            nodes=with_former_members(
                nodes, self.cluster.record.former_members, self.cluster.now()
            ),
            models=with_offline_reasons(models, self.cluster),
            http=http_url,
            version=pxd.__version__,
            uptime=round(uptime, 1),
            hints=get_connection_hints(
                self.network.discovery(),
                self.network.refusals(),
                connected=bool(peers),
                expects_peers=self.gossip.expects_peers and not has_banned_all,
                former_members=self.cluster.record.former_members,
                uptime=uptime,
                now=self.cluster.now(),
            ),
            stored=stored_models(live, self.cluster.model_settings),
            downloads=download_views(live),
            aliases=self.model_settings.aliases(),
            variants={name: variant.model for name, variant in table.variants.items()},
            shared_loads={name: load for name, load in loads.items() if load not in ("", name)},
            private=sorted(table.private_names),
            pinned=table.pinned.names,
            outgoing=table.pinned.outgoing,
            failed_switch=failed_switch_view(plan, self.cluster.members),
            added=pulled,
            progress=self.loader.progress.poll_all(pulled, store.disk.hasher.progress.copy()),
            pending=with_offline_reasons(unplanned_views(self.cluster), self.cluster),
            offline_models=offline_models(self.cluster),
            lost_models=lost_models(self.cluster),
            default_model=table.model_of(default),
            default_variant=default if default in table.variants else "",
            events=list(select_recent_events(self.events.history.events, notable=40, routine=10)),
            describing=store.status_text,
        )
        return with_other_protocols(status, self.network.refusals(), names, self.cluster.now())

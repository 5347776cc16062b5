# Founds a new cluster on the volume of a surviving voter of the Helm chart, and keeps that voter's inference log.
# Use it if most volumes are lost. Set `image` and `claimName` below. In this example, the survivor is voter 0:
#
#   kubectl exec starling-voter-0 -- starling cluster backup /data/cluster.tar --allow-missing
#   helm uninstall starling --cascade foreground --wait
#   kubectl delete pvc data-starling-voter-1 data-starling-voter-2
#   kubectl create --filename deploy/kubernetes/restore-pod.yaml
#   kubectl wait pod/starling-restore --for=jsonpath='{.status.phase}'=Succeeded --timeout=10m
#   kubectl delete pod starling-restore
#
# Then install the chart again, with the same values. The old files and the backup stay in /data/before-restore until you delete them.
apiVersion: v1
kind: Pod
metadata:
  name: starling-restore
spec:
  restartPolicy: Never
  enableServiceLinks: false
  automountServiceAccountToken: false
  securityContext: { runAsNonRoot: true, runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001, seccompProfile: { type: RuntimeDefault } }
  containers:
    - name: restore
      image: starling:0.1.0
      workingDir: /data
      command:
        - sh
        - -ec
        - |
          [ -f cluster.tar ] || { echo "/data/cluster.tar is missing, so nothing was changed" >&2; exit 1; }
          # After an interruption, a new pod continues.
          if [ ! -e old/complete ]; then
            mkdir -p old
            find . -mindepth 1 -maxdepth 1 ! -name old ! -name cluster.tar ! -name lost+found -exec mv -t old {} +
            touch old/complete
          fi
          mkdir -p record
          for name in tables copies; do [ ! -d old/record/$name ] || mv old/record/$name record/; done
          # The node listens only on loopback, and is stopped as soon as it has restored the backup.
          starling serve --data-dir=/data --restore=cluster.tar --restore-as=replacement --insecure --shutdown-delay=0s --ready-file=/tmp/restored &
          until [ -e /tmp/restored ]; do kill -0 $!; sleep 0.1; done
          kill $!
          wait $!
          mv cluster.tar old/
          mv old before-restore
      securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
      volumeMounts:
        - { name: data, mountPath: /data }
        - { name: tmp, mountPath: /tmp }
  volumes:
    - { name: data, persistentVolumeClaim: { claimName: data-starling-voter-0 } }
    - { name: tmp, emptyDir: {} }

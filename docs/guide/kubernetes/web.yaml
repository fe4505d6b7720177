# The service shop/web, which calls api. Change the lines that are marked, and copy the rest.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: web # the name of the service in the mesh
  namespace: shop
automountServiceAccountToken: false # the sidecar asks no API
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  namespace: shop
spec:
  replicas: 2
  selector:
    matchLabels:
      app: web
  template:
    metadata:
      labels:
        app: web
      annotations: # change: what the pod runs, and whom it calls
        mesh.port: "8080"
        mesh.protocol: http
        mesh.check.http: /
        mesh.upstream.default/api: "9191"
    spec:
      serviceAccountName: web
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        # With restartPolicy, it starts before the application, and stops after it.
        - name: mesh
          image: registry.example.com/meshd:latest # change
          restartPolicy: Always
          args:
            - sidecar
            - kubernetes
            - --servers=10.0.0.11 # change
            - --roots=sha256:7d5f4f6f4b7c1c0de24b0f7c4f4ad3f8c2f62a5b1c9a4d3e8f7061524334251a # change
            - --rule=pods
          ports:
            - name: mesh
              containerPort: 7443
          # Holds the application back until it can call its upstreams.
          startupProbe:
            exec:
              command: [meshd, health, --wait=20s]
            timeoutSeconds: 25
            periodSeconds: 1
            failureThreshold: 15
          # A rollout goes on once the mesh sends requests to this pod.
          readinessProbe:
            httpGet:
              path: /ready
              port: 7492
            periodSeconds: 2
            timeoutSeconds: 2
          # Doesn't depend on the servers of the mesh.
          livenessProbe:
            exec:
              command: [meshd, health]
            periodSeconds: 10
            timeoutSeconds: 6
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: mesh-pod, mountPath: /var/run/secrets/meshd, readOnly: true}
            - {name: mesh-state, mountPath: /var/lib/meshd}
            - {name: mesh-sockets, mountPath: /run/meshd}
      containers:
        # change: your application. It listens on 127.0.0.1:8080, and calls api at 127.0.0.1:9191.
        - name: app
          image: python:3-alpine
          command: [python3, -m, http.server, --bind, 127.0.0.1, --directory, /tmp, "8080"]
          # Callers stop at once when the pod is deleted. This time is for requests in progress.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          securityContext:
            runAsUser: 1000
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
      volumes:
        - name: mesh-pod
          projected:
            sources:
              - serviceAccountToken:
                  path: token
                  audience: mesh
                  expirationSeconds: 600
              - downwardAPI:
                  items:
                    - path: annotations
                      fieldRef:
                        fieldPath: metadata.annotations
        # The keys: in memory, kept over a restart of the sidecar, and hidden from the application.
        - name: mesh-state
          emptyDir:
            medium: Memory
        - name: mesh-sockets
          emptyDir:
            medium: Memory
